"""Runs OpenLDAP with the users' accounts, and connects machines to it through nslcd or sssd."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import OTHER_USER, ROOT, SWITCH, USER, Cluster, wait_until

# This user's home is on kosfs. Directories such as Active Directory have IDs and names of this length.
LAB_USER = 1_987_654_321
NAMES = {ROOT: "root", USER: "ann", OTHER_USER: "bob", LAB_USER: "carla.from-the-lab"}
BASE = "dc=lab"
PACKAGES = ["slapd", "nslcd", "libnss-ldapd", "sssd-ldap", "libnss-sss"]
SSSD_MACHINE = 3

ENTRY = f"""dn: uid={{name}},{BASE}
objectClass: account
objectClass: posixAccount
uid: {{name}}
cn: {{name}}
uidNumber: {{uid}}
gidNumber: {{uid}}
homeDirectory: /home/{{name}}
loginShell: /bin/bash

dn: cn={{name}},{BASE}
objectClass: posixGroup
cn: {{name}}
gidNumber: {{uid}}

"""
NSLCD = f"""
printf 'uri ldap://{SWITCH}\\nbase {BASE}\\n' > /etc/nslcd.conf
mkdir /run/nslcd; ln -s /run /var/run; nslcd
"""
SSSD = f"""
mkdir -p /etc/sssd /var/lib/sss/{{db,mc,pipes/private,pubconf}} /var/log/sssd
(umask 077; cat > /etc/sssd/sssd.conf) <<'END'
[sssd]
services = nss
domains = lab
[domain/lab]
id_provider = ldap
ldap_uri = ldap://{SWITCH}
ldap_search_base = {BASE}
END
sssd --daemon
"""


def is_listening() -> bool:
    with socket.socket() as client:
        return client.connect_ex((SWITCH, 389)) == 0


@contextmanager
def serve_directory(directory: Path, servers: Path) -> Iterator[None]:
    (directory / "data").mkdir(parents=True)
    root = servers if (servers / "usr/sbin/slapd").exists() else Path("/")
    schemas = "".join(f"include {root}/etc/ldap/schema/{name}.schema\n" for name in ("core", "cosine", "nis"))
    database = f"moduleload {root}/usr/lib/ldap/back_mdb.so\ndatabase mdb\nsuffix {BASE}\ndirectory data\n"
    (directory / "slapd.conf").write_text(schemas + database)
    entries = [ENTRY.format(name=name, uid=uid) for uid, name in NAMES.items() if uid != ROOT]
    top = f"dn: {BASE}\nobjectClass: domain\ndc: lab\n\n"
    environment = {"LD_LIBRARY_PATH": ":".join(map(str, (servers / "usr/lib").glob("*-linux-gnu")))}
    slapd = [f"{root}/usr/sbin/slapd", "-f", "slapd.conf"]
    load = [slapd[0], "-T", "add", *slapd[1:]]
    subprocess.run(load, input=(top + "".join(entries)).encode(), cwd=directory, env=environment, check=True)
    with subprocess.Popen([*slapd, "-d", "0", "-h", f"ldap://{SWITCH}"], cwd=directory, env=environment) as process:
        try:
            wait_until("the directory listens", is_listening)
            yield
        finally:
            process.kill()


def connect(cluster: Cluster, machine: int) -> None:
    """Makes a machine look up its users in the directory."""
    module, start = ("sss", SSSD) if machine == SSSD_MACHINE else ("ldap", NSLCD)
    cluster.run(machine, f"sed -Ei 's/^(passwd|group):.*/\\1: files {module}/' /etc/nsswitch.conf\n{start}")
    wait_until("the machine knows its users", lambda: cluster.attempt(machine, f"id {NAMES[LAB_USER]}")[0] == 0)
