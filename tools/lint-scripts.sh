#!/usr/bin/env bash
# Runs ruff and mypy on Python files and shellcheck on shell files, except the files listed in lint-exempt.txt.
# It also runs actionlint on the GitHub workflows.
# It needs no git history, so it also works in a shallow clone or an unpacked archive.
set -euo pipefail
cd "$(dirname "$0")/.."

versions=(ruff==0.17.9 mypy==2.5.0)
venv=${CARGO_TARGET_DIR:?make sets it}/suites/linters

# Prints every file that is not exempt. The files in tests/specs are job specifications that tests use as input.
candidates() {
    find . \( -path ./target -o -path ./dist -o -path ./tests/specs -o -name __pycache__ -o -name '.?*' ! -name .ci \) -prune \
        -o -type f -printf '%P\n' | grep -vxFf tools/lint-exempt.txt | sort
}

# Prints "python", "shell" or nothing, based on the extension or, without one, on the #! line.
language() {
    local line=
    case ${1##*/} in
    *.py) echo python ;;
    *.sh) echo shell ;;
    *.*) ;;
    *)
        IFS= read -r -n 100 line <"$1" || true # read fails at the end of a file without a newline
        case $line in
        '#!'*python*) echo python ;;
        '#!'*[/\ ]sh | '#!'*[/\ ]sh\ * | '#!'*bash*) echo shell ;;
        esac
        ;;
    esac
}

tools/deps.sh shellcheck python3-venv
if [ ! -f "$venv/versions" ] || [ "$(<"$venv/versions")" != "${versions[*]}" ]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet "${versions[@]}"
    echo "${versions[*]}" >"$venv/versions"
fi

python=() shell=()
declare -A typed=() # mypy runs once for each directory, because module names repeat across directories
while IFS= read -r file; do
    case $(language "$file") in
    shell) shell+=("$file") ;;
    python)
        python+=("$file")
        # The scripts in tests/tests are fixtures of the Rust tests.
        [[ $file = tests/tests/* ]] || typed[$(dirname "$file")]+=$file$'\n'
        ;;
    esac
done < <(candidates)

status=0
shellcheck --external-sources --source-path=SCRIPTDIR "${shell[@]}" || status=1
if [ ${#python[@]} -gt 0 ]; then
    "$venv/bin/ruff" check --quiet --no-cache --config tools/ruff.toml "${python[@]}" || status=1
fi
declare -A imports=([tests/daily]=tests/upstream)
for directory in "${!typed[@]}"; do
    mapfile -t files <<<"${typed[$directory]%$'\n'}"
    MYPYPATH=${imports[$directory]:-} \
        "$venv/bin/mypy" --config-file tools/mypy.ini --cache-dir "$venv/cache" --no-error-summary "${files[@]}" || status=1
done
tools/conda.sh actionlint
"$CARGO_TARGET_DIR/conda/actionlint/bin/actionlint" .github/workflows/*.yml || status=1
echo "lint-scripts: checked ${#python[@]} Python and ${#shell[@]} shell files"
exit "$status"
