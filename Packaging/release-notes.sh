#!/usr/bin/env bash
# Prints the summary and the breaking changes of a version from CHANGELOG.md, and fails if either is missing.
set -euo pipefail
version="${1:?usage: Packaging/release-notes.sh VERSION}"

awk -v version="$version" '
    /^## / { part = ($2 == version) ? "summary" : ""; next }
    /^### / { part = (part == "summary" && $0 == "### Breaking changes") ? "breaking" : "" }
    part { print; if (NF && !/^#/) lines[part]++ }
    END { exit !(lines["summary"] && lines["breaking"]) }
' "$(dirname "$0")/../CHANGELOG.md" || {
    echo "CHANGELOG.md needs a section '## $version' that begins with a summary and '### Breaking changes'" >&2
    exit 1
}
