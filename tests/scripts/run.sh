#!/usr/bin/env bash
# Runs all interop scripts (or those named as arguments) against a built sidecar.
#
#   cargo build --release --bins --example echo_app && tests/scripts/run.sh
#   OUTRIGGER_BIN=path ECHO_APP_BIN=path tests/scripts/run.sh curl reload
set -u
cd "$(dirname "$0")" || exit 2
root=$(cd ../.. && pwd)
target=${CARGO_TARGET_DIR:-$root/target}

# newest NAME: prints the path of the release or debug build, whichever is newer.
newest() {
    # shellcheck disable=SC2012  # these names have no special characters
    ls -t "$target/release/$1" "$target/debug/$1" 2>/dev/null | head -n 1
}
export OUTRIGGER_BIN=${OUTRIGGER_BIN:-$(newest outrigger)}
export ECHO_APP_BIN=${ECHO_APP_BIN:-$(newest examples/echo_app)}
if [ -z "$OUTRIGGER_BIN" ] || [ -z "$ECHO_APP_BIN" ]; then
    echo "build first: cargo build --release --bins --example echo_app" >&2
    exit 2
fi
echo "sidecar: $OUTRIGGER_BIN"

# These measure times, or use the default timeouts of the store, so nothing runs beside them.
alone=("troubles --quick" resilience votes "steady_leader --quick" "slow_links --quick")
# Two lanes run concurrently. Clusters share one lane, because two of them at once overload two cores.
clusters=("store --quick" "quorum --quick" "crash_loop --times 20" "store --bug stale-read" "store --bug early-ack"
    "crash_loop --bug early-ack --times 20" "quorum --bug hints-as-writes" "faults --quick" "disk_faults --quick"
    "upgrade --quick" "etcd_cluster --quick" "steps --quick" "membership --quick")
others=(curl first_page "apps --quick" grpc_calls websocket bad_inputs load_generators reload drain prometheus transparent
    "captured --quick" identity clock network rotation "collector --quick" capture_rules big_bodies)
results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT

# trial "NAME ARGUMENTS": runs a trial, prints the result, and adds a line to the file for this kind of result.
trial() {
    local name=$1 words output code took TIMEFORMAT='%0R s, CPU %0U+%0S s'
    read -ra words <<<"$name"
    output=$(mktemp "$results/output.XXXXXX")
    took=$({ time timeout --kill-after=10 300 python3 "${words[0]}.py" "${words[@]:1}" >"$output" 2>&1; } 2>&1)
    code=$?
    case $code in
    0)
        echo "$name" >>"$results/passed"
        echo "pass $name ($took, $(grep -c '^ok: ' "$output") checks)"
        sed -n 's/^NOT TRIED/    &/p' "$output"
        ;;
    77)
        echo "$name" >>"$results/skipped"
        echo "SKIP $name: $(grep '^SKIPPED' "$output")"
        ;;
    *)
        echo "FAIL $name: $(grep -m 1 '^FAILED' "$output" || tail -n 1 "$output")" >>"$results/failed"
        echo "FAIL $name (exit $code, $took)"
        sed 's/^/    /' "$output"
        ;;
    esac
}
lane() {
    local name
    for name in "$@"; do trial "$name"; done
}
count() { if [ -e "$results/$1" ]; then wc -l <"$results/$1"; else echo 0; fi; }

if [ $# -gt 0 ]; then
    lane "$@"
else
    lane "${clusters[@]}" &
    lane "${others[@]}"
    wait
    lane "${alone[@]}"
fi
# Repeats the causes, which the logs of other trials would bury.
if [ -e "$results/failed" ]; then cut -c 1-300 "$results/failed"; fi
echo "$(count passed) passed, $(count failed) failed, $(count skipped) skipped"
[ ! -e "$results/failed" ]
