//! Tests of the policy key `signed_code`, with signatures from `ssh-keygen`.

use crate::devices::run;

const SETUP: &str = r#"
for who in ann bob; do ssh-keygen -q -t ed25519 -N '' -f $who; done
echo "ann $(cat ann.pub)" >kos/kernels/.signers
echo 'signed_code = true' >kos/sched/policy
code=$PWD/kos/mem
sign() { sha256sum <$2 | ssh-keygen -Y sign -n kosfs -f $1 >$2.sig; }
outcome() {
    job=kos/jobs/$("$KOS" submit "$@")
    finish $job >&2
    echo $(cat $job/wait; grep -Eo -m1 'its .sig|untrusted|has changed|cannot use' $job/stderr)
}
# check FILE OPTION...: runs a job with no, an untrusted, a valid and an outdated signature of FILE.
check() {
    outcome "${@:2}"
    for who in bob ann; do sign $who $1; outcome "${@:2}"; done
    echo >>$1
    outcome "${@:2}"
}
"#;
const OUTCOMES: [&str; 4] = ["126 its .sig", "126 untrusted", "0", "126 has changed"];

#[test]
fn program_needs_a_valid_signature() {
    let script = r#"
printf '#!/bin/sh\n[ "$1" = word ]\n' >$code/script
chmod +x $code/script
check $code/script -- $code/script word
cp /bin/true $code/binary
sign ann $code/binary
outcome --reads=$code --output=log -- $code/binary
rm kos/kernels/.signers
outcome -- $code/binary
cp $code/script kos/jobs/ || true
await "grep -q 'only signed code' kos/jobs/rejected/script.error"
"#;
    let lines = run(&[SETUP, script].concat());
    assert_eq!(lines[..4], OUTCOMES);
    assert_eq!(lines[4..], ["0", "126 cannot use"]);
}

#[test]
fn module_needs_a_valid_signature() {
    let script = r"
# The module exports an empty function _start.
printf '\0asm\1\0\0\0\1\4\1\140\0\0\3\2\1\0\7\12\1\6_start\0\0\12\4\1\2\0\13' >$code/empty.wasm
check $code/empty.wasm -- $code/empty.wasm
";
    assert_eq!(run(&[SETUP, script].concat()), OUTCOMES);
}

#[test]
fn image_needs_a_valid_signature() {
    let script = r#"
tar -chf layer.tar /bin/true $(ldd /bin/true | grep -o '/[^ ]*')
echo '{"config":{}}' >config.json
echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >manifest.json
tar -cf $code/image.tar manifest.json config.json layer.tar
check $code/image.tar --image=$code/image.tar -- /bin/true
"#;
    assert_eq!(run(&[SETUP, script].concat()), OUTCOMES);
}
