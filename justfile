# Shortcuts for common commands. `just` without arguments lists them.

_list:
    @just --list --unsorted

# The gate: format, linters, tests and short trials
verify:
    .ci/run

# The full level, or some of its parts: just full store; `just full --list` lists them
full *ARGS:
    .ci/full {{ ARGS }}

# Apply automatic fixes and format the code
fix:
    cargo clippy --fix --workspace --all-targets --allow-dirty --allow-staged
    cargo fmt --all
    tests/dashboard/check.sh --fix

# Run the gate's Rust tests, or some of them: just test -p outrigger-proxy pool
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
    cargo build --locked --release --bins --examples
    python3 benches/peers/budget.py {{ ARGS }}
