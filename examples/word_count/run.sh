#!/usr/bin/env bash
# Counts the words of Python's standard library: six sealed texts, and for each a job that says what it reads, so that it begins where a
# copy of its text is. ROUNDS=9 counts as often. BLIND=1 has the jobs say nothing of what they read.
# docs/reference/performance.md compares the network traffic of both variants. Expected:
# six jobs counted as many words as wc
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../run.sh"

dir=$mount/mem/word_count
if ! [ -d "$dir" ]; then
    mkdir -p "$dir/texts"
    /usr/bin/python3 -c 'import os, sys; os.setxattr(sys.argv[1], "user.kos.seal", b"on-close")' "$dir/texts"
    for text in {1..6}; do
        find /usr/lib/python3.*/ -name '*.py' -type f | sort | awk "NR % 6 == $text - 1" | xargs cat >"$dir/texts/$text"
    done
    cat "$dir"/texts/* | LC_ALL=C wc -w >"$dir/words"
fi

# count TEXT: the job that counts the words of one. It leaves nothing of it in the page cache, as if there were more texts than memory.
count() {
    echo '#!/bin/sh'
    [ -n "${BLIND:-}" ] || echo "#KOS --reads=$dir/texts/$1"
    echo '#KOS --name=count'
    echo "dd if=$dir/texts/$1 iflag=nocache bs=1M status=none | LC_ALL=C wc -w >\"\$KOS_RESULT\"/words"
}
for _ in $(seq "${ROUNDS:-1}"); do
    for text in $(shuf -i 1-6); do count "$text" >"$mount/jobs/count-$text"; done
    words=0
    for text in {1..6}; do
        finish "count-$text"
        words=$((words + $(cat "$mount/jobs/by-name/count-$text/result/words")))
    done
    [ "$words" = "$(cat "$dir/words")" ]
done
echo "six jobs counted as many words as wc"
