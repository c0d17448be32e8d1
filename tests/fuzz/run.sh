#!/usr/bin/env bash
# Runs fuzz targets for a limited time, starting with their seeds. Needs a C++ compiler, for libFuzzer.
#
#   tests/fuzz/run.sh                       # 5 s for each target; unoptimised, which builds in a few minutes
#   tests/fuzz/run.sh --long                # 60 s for each; optimised, with AddressSanitizer
#   FUZZ_SECONDS=600 tests/fuzz/run.sh --long path configuration
#   FUZZ_SECONDS=0 tests/fuzz/run.sh        # only builds the targets
#
# Findings are written to target/fuzz/artifacts, and the corpus to target/fuzz/corpus.
set -euo pipefail
cd "$(dirname "$0")/../.."
out=$(realpath -m "${CARGO_TARGET_DIR:-target}/fuzz")
host=$(rustc --print host-tuple)

# The instrumentation that libFuzzer reads. Stable Rust has it; only the sanitizer is an unstable option.
flags="--cfg fuzzing -C debug-assertions -C overflow-checks -C passes=sancov-module"
for option in level=4 inline-8bit-counters pc-table trace-compares; do flags+=" -C llvm-args=-sanitizer-coverage-$option"; done
if [ "${1:-}" = --long ]; then
    shift
    seconds=${FUZZ_SECONDS:-60} seconds_per_input=5 profile=release programs=$out/build/$host/release
    flags+=" -Z sanitizer=address"
    export RUSTC_BOOTSTRAP=1
else
    seconds=${FUZZ_SECONDS:-5} seconds_per_input=30 profile=dev programs=$out/build/$host/debug
    # Each target links the whole library, which takes much longer with debug information.
    export CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0
fi

targets=("$@")
[ $# != 0 ] || mapfile -t targets < <(basename -s .rs tests/fuzz/fuzz_targets/*.rs)

# Fuzzes the versions of the dependencies that the product has; Cargo adds those of libFuzzer.
cp Cargo.lock tests/fuzz/Cargo.lock
echo "building ${#targets[@]} targets"
# With --target, build scripts and macros are not instrumented.
RUSTFLAGS=$flags cargo build --quiet --manifest-path tests/fuzz/Cargo.toml --profile "$profile" --target "$host" \
    --target-dir "$out/build" "${targets[@]/#/--bin=}"
[ "$seconds" != 0 ] || exit 0

fuzz() {
    local target=$1 log=$out/$1.log runs cover
    mkdir -p "$out/corpus/$target" "$out/artifacts/$target"
    # -rss_limit_mb: an input that needs more memory is a finding.
    if "$programs/$target" "$out/corpus/$target" "tests/fuzz/seeds/$target" -max_total_time="$seconds" \
        -timeout="$seconds_per_input" -rss_limit_mb=1024 -max_len=8192 -artifact_prefix="$out/artifacts/$target/" \
        -print_final_stats=1 >"$log" 2>&1; then
        runs=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
        cover=$(grep -aoE 'cov: [0-9]+' "$log" | tail -n 1)
        echo "clean $target: $runs runs in $seconds s, $cover"
    else
        echo "FOUND $target: see $log; to repeat it: $programs/$target FILE"
        grep -aE -m 8 "panicked at|^SUMMARY|ERROR|Test unit written" "$log" | sed 's/^/    /'
        return 1
    fi
}
export -f fuzz
export out programs seconds seconds_per_input
# shellcheck disable=SC2016  # the inner shell expands it
printf '%s\n' "${targets[@]}" | xargs -P "$(nproc)" -n 1 bash -c 'fuzz "$1"' fuzz
echo "no findings in ${#targets[@]} targets"
