# Shortcuts for common commands. `just` without arguments lists them.

_list:
    @just --list --unsorted

# The first checks of CI; only writes build output. The complete CI run: .ci/run
verify:
    cargo fmt --check
    cargo clippy --all-targets --locked -- -D warnings
    cargo test --locked
    RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --locked

# Apply automatic fixes and format the code
fix:
    cargo clippy --fix --all-targets --allow-dirty --allow-staged
    cargo fmt

# Run all tests, or those whose name contains an argument: just test pool
test *ARGS:
    cargo test --locked {{ ARGS }}

# Run the micro-benchmarks of the request path
bench *ARGS:
    cargo bench --locked {{ ARGS }}

# Run a small mesh on loopback; one instance is killed and restarted
demo *ARGS:
    cargo run --locked -- demo {{ ARGS }}

# Compare CPU, latency and memory with nginx, HAProxy and Envoy, with a report
peers *ARGS:
    python3 benches/peers/run.py {{ ARGS }}

# Show where the time and the instructions of a request go; needs perf, valgrind, strace and h2load
profile *ARGS:
    OUTRIGGER_TEXT_ORDER=off cargo build --locked --profile dist --bins --examples
    python3 benches/peers/budget.py {{ ARGS }}
