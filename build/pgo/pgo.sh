#!/usr/bin/env bash
# usage: build/pgo/pgo.sh [TARGET]
#
# Builds the binary of the packages and the image, and prints its path: target/pgo/outrigger, or target/TARGET/pgo/outrigger
# for another architecture. Builds an instrumented sidecar, runs build/pgo/train.py, and builds again with the counts. ADR 0046.
#
# Needs Python 3.11, h2load, nghttp, and the llvm-profdata of the compiler's LLVM version: from `rustup component add
# llvm-tools`, or named by LLVM_PROFDATA. Another architecture is trained under qemu-user. ECHO_APP_BIN names an echo_app
# that is built already; CARGO_FLAGS replaces --locked.
set -euo pipefail
cd "$(dirname "$0")/../.."

die() {
    echo "$1" >&2
    exit 1
}

rustc=${RUSTC:-rustc}
host=$("$rustc" --print host-tuple)
tuple=${1:-$host}
cpu=${tuple%%-*}
[[ $# -le 1 && $tuple == *-linux-* ]] || die "usage: build/pgo/pgo.sh [TARGET], such as aarch64-unknown-linux-gnu"
llvm=$("$rustc" -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=${LLVM_PROFDATA:-$("$rustc" --print sysroot)/lib/rustlib/$host/bin/llvm-profdata}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/pgo-build
counts=$work/counts
result=$target/pgo/outrigger
tools=(python3 h2load nghttp)
if [ "$tuple" != "$host" ]; then
    result=$target/$tuple/pgo/outrigger
    linker=CARGO_TARGET_$(tr 'a-z-' 'A-Z_' <<<"$tuple")_LINKER
    export "$linker=${!linker:-$cpu-linux-gnu-gcc}"
    tools+=("qemu-$cpu" "${!linker}")
fi
read -ra cargo_flags <<<"${CARGO_FLAGS:---locked}"

# Checked now, because they are first used after a long build.
for tool in "${tools[@]}"; do
    command -v "$tool" >/dev/null || die "$tool is not installed"
done
[[ $("$profdata" merge --version 2>/dev/null) == *"version $llvm."* ]] ||
    die "$profdata is not the llvm-profdata of LLVM $llvm; run 'rustup component add llvm-tools', or set LLVM_PROFDATA"

# build FLAG: the flag must not reach build scripts and macros, which --target ensures. It may contain spaces.
build() {
    local flags
    read -ra flags <<<"${RUSTFLAGS:-}"
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && flags+=("$1") && echo "${flags[*]}") cargo build "${cargo_flags[@]}" \
        --profile pgo --package outrigger --bin outrigger --features kubernetes --target "$tuple" --target-dir "$work"
}

app=${ECHO_APP_BIN:-$target/debug/examples/echo_app}
[ -n "${ECHO_APP_BIN:-}" ] || cargo build "${cargo_flags[@]}" --example echo_app

export BUILT=$work/$tuple/pgo/outrigger
build "-Cprofile-generate=$counts"
rm -rf "$counts"
sidecar=$BUILT scale=1
if [ "$tuple" != "$host" ]; then
    sidecar=$work/emulated scale=0.2
    printf '%s\n' '#!/bin/sh' "exec qemu-$cpu -L /usr/$cpu-linux-gnu \"\$BUILT\" \"\$@\"" >"$sidecar"
    chmod +x "$sidecar"
fi
for mode in alone members rest hops load; do
    LLVM_PROFILE_FILE=$counts/$mode/%m.profraw python3 build/pgo/train.py "$mode" "$sidecar" "$app" --scale "$scale" >&2
done

# covered MODE: the functions that ran in this part of the training. Private ones are listed as UNIT;NAME.
covered() {
    "$profdata" merge --output "$work/$1.profdata" "$counts/$1"
    "$profdata" show --covered "$work/$1.profdata" | sed 's/.*;//; s/$/*/' | sort -u
}

# The functions that an idle sidecar runs are placed together, and then those of ordinary requests (ADR 0036). The
# sections of hot functions have a prefix, which keeps them together, too.
{
    covered alone
    covered members
    covered hops
    { covered alone && covered members && covered hops; } | sed 's/^/hot./'
    echo 'hot.*'
    covered rest
} | awk '!seen[$0]++' >"$work/text.order"
"$profdata" merge --output "$work/merged.profdata" "$counts"

OUTRIGGER_TEXT_LIST=$work/text.order build "-Cprofile-use=$work/merged.profdata"
install -D -m 0755 "$BUILT" "$result"
echo "$result"
