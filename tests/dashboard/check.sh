#!/usr/bin/env bash
# Checks the dashboard without a browser: format, eslint, types and size. Needs Node.js 26 and npm.
# `--fix` formats the files first; `--install` only installs the tools.
set -euo pipefail
cd "$(dirname "$0")/../.."

readonly WEB=src/sidecar/admin/dashboard/web TOOLS=tests/dashboard MAX_COMPRESSED_BYTES=80000
PATH=$PWD/$TOOLS/node_modules/.bin:$PATH

# Several trials may call this at once.
exec {lock}<$TOOLS
flock "$lock"
if ! cmp -s $TOOLS/package-lock.json $TOOLS/node_modules/installed.json; then
    npm ci --prefix $TOOLS --engine-strict --ignore-scripts --no-audit --no-fund --no-update-notifier
    cp $TOOLS/package-lock.json $TOOLS/node_modules/installed.json
fi
flock --unlock "$lock"
case ${1:-} in
"") format=--check ;;
--fix) format=--write ;;
--install) exit ;;
*) echo "usage: $0 [--fix | --install]" >&2 && exit 2 ;;
esac

prettier "$format" --log-level warn --print-width 120 $WEB $TOOLS
eslint --config $TOOLS/eslint.config.js --max-warnings 0 $WEB $TOOLS
node $TOOLS/api_types.js >$TOOLS/node_modules/api.d.ts
tsc --project $TOOLS

size=$(find $WEB -type f -exec gzip --stdout --no-name {} + | wc -c)
echo "the files have $size of $MAX_COMPRESSED_BYTES bytes, each compressed by itself"
[ "$size" -le $MAX_COMPRESSED_BYTES ]
