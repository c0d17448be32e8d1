#!/usr/bin/env bash
# Builds target/pgo/outrigger with profile-guided optimization: builds an instrumented sidecar, runs requests, a mesh
# and a store through it, and builds again with the counts. All traffic stays on loopback. See ADR 0046.
#
# Needs two cores, Python 3, wrk, h2load, curl, openssl, and the llvm-profdata of the compiler's LLVM version: from
# `rustup component add llvm-tools`, or named by LLVM_PROFDATA. ECHO_APP_BIN names an echo_app that is built already.
set -euo pipefail
cd "$(dirname "$0")/.."

die() {
    echo "$1" >&2
    exit 1
}

host=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/pgo-build
built=$work/$host/pgo/outrigger
profdata=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata}

# Checked now, because they are first used after a long build.
for tool in python3 wrk h2load curl openssl; do
    command -v "$tool" >/dev/null || die "$tool is not installed"
done
[[ $("$profdata" merge --version 2>/dev/null) == *"version $llvm."* ]] ||
    die "$profdata is not the llvm-profdata of LLVM $llvm; run 'rustup component add llvm-tools', or set LLVM_PROFDATA"

# build FLAG: the flag must not reach build scripts and macros, which --target ensures. It may contain spaces.
build() {
    local flags
    read -ra flags <<<"${RUSTFLAGS:-}"
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && flags+=("$1") && echo "${flags[*]}") \
        cargo build --locked --profile pgo --bin outrigger --features kubernetes --target "$host" --target-dir "$work"
}

app=${ECHO_APP_BIN:-$target/debug/examples/echo_app}
[ -n "${ECHO_APP_BIN:-}" ] || cargo build --locked --example echo_app

build "-Cprofile-generate=$work/counts"
rm -rf "$work/counts"
python3 benches/peers/run.py --proxies outrigger --outrigger "$built" --app "$app" --rounds 1 --seconds 4 \
    --scenarios h1,h1-64k,h2,conn,tcp,tcp-64k,mesh,mesh-64k,handshake
# Code that never ran is optimized for size, so gossip, the store and failures must run, too.
"$built" demo --seconds 20
"$built" demo --scenario canary
"$profdata" merge --output "$work/merged.profdata" "$work/counts"

build "-Cprofile-use=$work/merged.profdata"
install -D -m 0755 "$built" "$target/pgo/outrigger"
echo "built $target/pgo/outrigger"
