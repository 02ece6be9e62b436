#!/bin/sh
# Prints the modules of src as one self-contained module, which nodes serve at /clients/hypha.mjs.
#
# It concatenates them without their imports, and keeps only the exports of index.mjs. So each import must fit on one line,
# top-level names must be unique in the package, and no module may use an imported name while it loads.
set -eu
export LC_ALL=C
cd "$(dirname "$0")/src"
echo "// The JavaScript client of Hypha, joined from the modules of Clients/javascript. /clients/hypha.d.mts documents it."
for module in *.mjs; do
    printf '\n// ---- %s ----\n\n' "$module"
    sed -E -e '/^import /d' -e 's/^(export \{.*\}) from .*/\1;/' -e 's/^export (async|class|const|function)/\1/' "$module"
done
