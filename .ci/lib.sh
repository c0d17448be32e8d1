#!/usr/bin/env bash
# What the scripts in .ci share: settings, tools, timed steps and the summary. They source it in the repository's root.

exec </dev/null
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}
# Most tests wait most of the time.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) * 3))}

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# The output of each step, the rows of the summary, and the lines about what was not tested.
records=$target/ci/$(basename "$0")
failures=0

# Both levels need these. An entry is COMMAND=DEBIAN_PACKAGE.
tools=(cc=gcc make=make kill=procps python3=python3 venv=python3-venv curl=curl openssl=openssl wrk=wrk
    promtool=prometheus ip=iproute2 iptables=iptables nft=nftables)

has() {
    case $1 in
    venv) python3 -c 'import ensurepip, venv' ;;
    cc) type -P cc && [ -e /usr/include/stdio.h ] ;;
    python3-etcd) /usr/bin/python3 -c 'import etcd' ;;
    symfony) [ -d /usr/share/php/Symfony/Component/HttpFoundation ] ;;
    arm64-libc) [ -e /usr/aarch64-linux-gnu/include/stdio.h ] ;;
    *) type -P "$1" ;;
    esac >/dev/null 2>&1
}
is_root() { [ "$(id -u)" = 0 ]; }
die() {
    printf '%s\n' "$1" >&2
    exit 1
}

# require NEED…: from now on, a test that cannot run without one of them fails.
require() {
    local need
    for need in "$@"; do export OUTRIGGER_REQUIRE=${OUTRIGGER_REQUIRE:+$OUTRIGGER_REQUIRE,}$need; done
}

# skip NEED WHY: ends a step that cannot run, like tests/trials/harness/needs.py.
skip() {
    case ,${OUTRIGGER_REQUIRE:-}, in *,"$1",*) die "FAILED: OUTRIGGER_REQUIRE has $1, but: $2" ;; esac
    echo "SKIPPED (needs $1): $2"
    exit 77
}

# step NAME COMMAND…: runs the command in a subshell that ends at its first error, and counts a failure in `failures`.
# Never call it in a condition, where bash ignores `set -e`.
step() {
    local name=$1 started=$SECONDS log=$records/${1//[^a-zA-Z0-9]/-}.log code result
    printf '\n=== %s\n' "$name"
    set +e
    (
        set -e
        "${@:2}"
    ) 2>&1 | tee "$log"
    code=${PIPESTATUS[0]}
    set -e
    case $code in
    0) result=ok ;;
    77) result=skipped ;;
    *) result=FAILED failures=$((failures + 1)) ;;
    esac
    printf '=== %s: %s, %s s\n' "$name" "$result" "$((SECONDS - started))"
    printf '%s\t%s\t%s\n' "$result" "$((SECONDS - started))" "$name" >>"$records/rows"
    if [ -e "$records/trial-rows" ]; then cat "$records/trial-rows" >>"$records/rows" && rm "$records/trial-rows"; fi
    grep -aoE '\b(SKIPPED|NOT TRIED)[ :].*' "$log" | sed "s|^|$name: |" >>"$records/skips" || true
}

# Like `step`, but a failure ends the level.
step_or_stop() {
    step "$@"
    [ "$failures" = 0 ] || exit 1
}

end_background_jobs() {
    jobs -pr | xargs -r kill 2>/dev/null || true
    wait
}

summary() {
    local code=$?
    end_background_jobs
    printf '\n=== summary; logs are in %s\n' "$records"
    awk -F '\t' '{ printf "%-8s %3d:%02d  %s\n", $1, $2 / 60, $2 % 60, $3 }' "$records/rows"
    if [ -s "$records/skips" ]; then
        printf '\nNot tested:\n'
        sort "$records/skips" | uniq -c
    fi
    if [ "$failures" != 0 ]; then code=1; fi
    printf '\n=== %s in %d:%02d\n' "$([ "$code" = 0 ] && echo passed || echo FAILED)" $((SECONDS / 60)) $((SECONDS % 60))
    exit "$code"
}

# Installs `tools`, and requires what this machine then has. The summary is printed when the script exits.
begin() {
    local tool
    rm -rf "$records"
    mkdir -p "$records"
    touch "$records/rows"
    trap summary EXIT
    trap 'exit 130' INT TERM
    select_toolchain
    step_or_stop "tools" install_tools
    for tool in "${tools[@]}"; do
        if has "${tool%=*}"; then require "${tool%=*}"; fi
    done
    if has venv; then require pypi; fi
    # Debian's Node.js is too old, so these are not among the tools.
    if has node && has npm; then require node npm; fi
    if is_root; then require root; fi
    # Root in a container may lack the right.
    if is_root && unshare --net true 2>/dev/null; then require namespaces; fi
    if grep -qs ' lo$' /proc/net/if_inet6; then require ipv6; fi
    echo "OUTRIGGER_REQUIRE=$OUTRIGGER_REQUIRE"
}

# Without network, rustup cannot install the pinned toolchain, but may have the same version under another name.
select_toolchain() {
    local pinned name
    if cargo --version >/dev/null 2>&1 || ! has rustup; then return; fi
    pinned=$(sed -n 's/^channel = "\(.*\)"$/\1/p' rust-toolchain.toml)
    for name in $(cd / && rustup toolchain list | cut -d' ' -f1); do
        case $(rustc "+$name" --version) in "rustc $pinned "*) export RUSTUP_TOOLCHAIN=$name ;; esac
    done
}

missing_packages() {
    local tool
    for tool in "${tools[@]}"; do has "${tool%=*}" || echo "${tool#*=}"; done
}

install_tools() {
    local packages
    mapfile -t packages < <(missing_packages)
    if [ ${#packages[@]} != 0 ] && is_root && has apt-get; then
        echo "installing ${packages[*]}"
        apt-get -qq update || echo "apt-get update failed; continuing with the existing package lists"
        DEBIAN_FRONTEND=noninteractive apt-get -qq install --yes --no-install-recommends libc6-dev "${packages[@]}" >/dev/null
        mapfile -t packages < <(missing_packages)
    fi
    if [ ${#packages[@]} != 0 ]; then
        if is_root; then die "could not install: ${packages[*]}"; fi
        echo "NOT TRIED (needs root): installing ${packages[*]}"
    fi
    if ! has cc || ! has make || ! has python3; then die "install a C compiler, make and python3"; fi
    cargo --version
    rustc --version
}

# trials ARGUMENT…: see tests/trials/run.py. Each trial gets a row in the summary.
trials() { python3 tests/trials/run.py --rows "$records/trial-rows" "$@"; }
