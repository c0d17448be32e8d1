#!/usr/bin/env bash
# Runs a small mesh on this machine until Ctrl-C: visitors → edge → page → three versions of reviews. Its files are in the new
# directory `bookshop`. docs/guides/traffic/from-istio.md uses it.
set -euo pipefail
app=$(realpath "$(dirname "$0")/app.py")
mkdir bookshop
cd bookshop
trap 'jobs -p | xargs -r kill; wait' EXIT

outrigger init --dir edge --node edge --service edge --address 127.0.0.1 >/dev/null
OUTRIGGER_SETTINGS='listeners: { http: [{ name: public, address: "127.0.0.1:9000" }] }' outrigger run --dir edge &>edge.log &
until curl --fail --silent --output /dev/null http://127.0.0.1:15020/readyz; do
    kill -0 $! || { cat edge.log && exit 1; }
    sleep 0.5
done

# start SERVICE NODE APPLICATION NUMBER [OPTION…]
start() {
    local port=$((9000 + $4)) offset=$(($4 * 100))
    OUTRIGGER_DIR=$PWD/edge outrigger invite "$1" --out "$2.token" &>"$2.invite.log"
    outrigger join 127.0.0.1:15012 --token-file "$2.token" --dir "$2" --node "$2" --port-offset "$offset" \
        --app "127.0.0.1:$port" "${@:5}" >/dev/null
    http_proxy=127.0.0.1:$((15001 + offset)) no_proxy='' python3 "$app" "$3" "$port" &>"$2.app.log" &
    outrigger run --dir "$2" &>"$2.log" &
}
start page page page 1
for number in 1 2 3; do
    start reviews "reviews-v$number" "v$number" $((number + 1)) --tag "version=v$number"
done
echo "The bookshop runs. In another terminal: export OUTRIGGER_DIR=$PWD/edge"
wait
