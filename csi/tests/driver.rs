//! Tests that call the driver over its socket as Kubernetes does, on real mounts. curl serves as the HTTP/2
//! client.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use kos_csi::*;
use kos_tests::second_mount::SecondMount;
use kos_tests::{Daemon, Rng, binary, is_mounted, repository, wait_for};
use prost::Message;
use rustix::fs::{StatVfsMountFlags, XattrFlags, getxattr, setxattr, statvfs};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};
use tempfile::TempDir;
use tonic::Code;

const MIB: i64 = 1 << 20;

/// A running driver, and a temporary directory that simulates the kubelet's directory.
struct Driver {
    process: Child,
    dir: TempDir,
}

fn command(mount: &Path, dir: &Path) -> Command {
    let mut command = Command::new(binary("kos"));
    command.args(["csi", "--mount"]).arg(mount).arg("--endpoint");
    command.arg(format!("unix://{}/plugin/csi.sock", dir.display()));
    command
}

fn spawn(mount: &Path, dir: &Path) -> Child {
    let process = command(mount, dir).spawn().expect("kos csi");
    wait_for("its socket", || UnixStream::connect(dir.join("plugin/csi.sock")).is_ok());
    process
}

impl Driver {
    fn start(mount: &Path) -> Self {
        let dir = TempDir::new().expect("a directory");
        Self { process: spawn(mount, dir.path()), dir }
    }

    fn kill(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).expect("it ends");
    }

    fn call_with(&self, name: &str, message: &[u8]) -> Result<Vec<u8>, Code> {
        let [query, headers, response] = ["asked", "heads", "told"].map(|file| self.dir.path().join(file));
        fs::write(&query, [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat())
            .expect("write");
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--http2-prior-knowledge", "--noproxy", "*", "--max-time", "60"]);
        curl.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
        curl.arg("--unix-socket").arg(self.dir.path().join("plugin/csi.sock"));
        curl.arg("--data-binary")
            .arg(format!("@{}", query.display()))
            .arg("-D")
            .arg(&headers)
            .arg("-o")
            .arg(&response);
        let ran = curl.arg(format!("http://localhost/csi.v1.{name}")).output().expect("curl");
        assert!(ran.status.success(), "{name}: {ran:?}");
        let headers = fs::read_to_string(headers).expect("the response headers");
        let code = headers.lines().find_map(|line| line.strip_prefix("grpc-status: ")).expect(&headers);
        match Code::from_bytes(code.as_bytes()) {
            Code::Ok => Ok(fs::read(response).expect("the response body").split_off(5)),
            code => {
                assert!(headers.contains("grpc-message: "), "no reason: {headers}");
                Err(code)
            }
        }
    }

    fn call<Resp: Message + Default>(&self, name: &str, query: &impl Message) -> Result<Resp, Code> {
        Ok(Resp::decode(&self.call_with(name, &query.encode_to_vec())?[..]).expect("an answer"))
    }

    fn create(&self, request: &CreateVolumeRequest) -> Result<Volume, Code> {
        let response: CreateVolumeResponse = self.call("Controller/CreateVolume", request)?;
        Ok(response.volume.expect("a volume"))
    }

    fn delete(&self, id: &str) -> Result<Empty, Code> {
        self.call("Controller/DeleteVolume", &DeleteVolumeRequest { volume_id: id.into() })
    }

    fn expand(&self, id: &str, bytes: i64) -> Result<i64, Code> {
        let request = ControllerExpandVolumeRequest { volume_id: id.into(), capacity_range: range(bytes) };
        let response: ControllerExpandVolumeResponse =
            self.call("Controller/ControllerExpandVolume", &request)?;
        Ok(response.capacity_bytes)
    }

    fn target(&self, pod: &str) -> PathBuf {
        self.dir.path().join(format!("pod-{pod}"))
    }

    fn publish(&self, id: &str, pod: &str, readonly: bool) -> Result<PathBuf, Code> {
        let (volume_id, target_path) = (id.into(), self.target(pod).display().to_string());
        let request = NodePublishVolumeRequest {
            volume_id,
            target_path,
            volume_capability: Some(read_write_many()),
            readonly,
        };
        self.call("Node/NodePublishVolume", &request).map(|Empty {}| self.target(pod))
    }

    fn call_on_target<Resp: Message + Default>(&self, name: &str, id: &str, pod: &str) -> Result<Resp, Code> {
        self.call(
            name,
            &VolumePathRequest { volume_id: id.into(), path: self.target(pod).display().to_string() },
        )
    }

    fn unpublish(&self, id: &str, pod: &str) -> Result<Empty, Code> {
        self.call_on_target("Node/NodeUnpublishVolume", id, pod)
    }

    fn stats(&self, id: &str, pod: &str) -> Result<NodeGetVolumeStatsResponse, Code> {
        self.call_on_target("Node/NodeGetVolumeStats", id, pod)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.kill();
        // Remove any mounts that a failed test left behind.
        for entry in fs::read_dir(self.dir.path()).expect("lists").flatten() {
            _ = unmount(entry.path(), UnmountFlags::DETACH);
        }
    }
}

fn read_write_many() -> VolumeCapability {
    let access_mode = Some(EnumValue { value: MULTI_NODE_MULTI_WRITER });
    VolumeCapability { block: None, mount: Some(MountVolume::default()), access_mode }
}

const fn range(required_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes: 0 })
}

fn claim(name: &str, bytes: i64, parameters: &[(&str, &str)]) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: range(bytes),
        volume_capabilities: vec![read_write_many()],
        parameters: parameters
            .iter()
            .map(|&(key, value)| (key.into(), value.into()))
            .collect::<BTreeMap<_, _>>(),
        volume_content_source: None,
    }
}

fn write(path: &Path, mib: i64) -> Result<(), ErrorKind> {
    let data = Rng::new(1).bytes((mib * MIB) as usize);
    File::create(path)
        .and_then(|mut file| file.write_all(&data).and_then(|()| file.sync_all()))
        .map_err(|e| e.kind())
}

fn attribute(path: &Path, name: &str) -> String {
    let mut value = [0; 64];
    let len = getxattr(path, name, &mut value).expect(name);
    String::from_utf8_lossy(&value[..len]).into_owned()
}

#[test]
fn volume_lifecycle_follows_spec_and_calls_are_idempotent() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let (mut one, other) = (Driver::start(&daemon.mount()), Driver::start(second.dir()));
    let info: GetPluginInfoResponse = one.call("Identity/GetPluginInfo", &Empty {}).expect("its name");
    let manifest =
        fs::read_to_string(repository().join("examples/kubernetes/driver.yaml")).expect("the example");
    assert!(manifest.contains(&format!("\nprovisioner: {}\n", info.name)) && !info.vendor_version.is_empty());
    // The expected bytes are protoc's encoding of the responses according to the CSI specification.
    for (name, response) in [
        ("Identity/GetPluginCapabilities", &[10, 4, 10, 2, 8, 1, 10, 4, 18, 2, 8, 1][..]),
        ("Identity/Probe", &[10, 2, 8, 1]),
        ("Controller/ControllerGetCapabilities", &[10, 4, 10, 2, 8, 1, 10, 4, 10, 2, 8, 9]),
        ("Node/NodeGetCapabilities", &[10, 4, 10, 2, 8, 2]),
    ] {
        assert_eq!(one.call_with(name, &[]).as_deref(), Ok(response), "{name}");
    }
    assert!(
        !one.call::<NodeGetInfoResponse>("Node/NodeGetInfo", &Empty {}).expect("its node").node_id.is_empty()
    );

    let request = claim("pvc-1", 4 * MIB, &[("ec", "2+1"), ("csi.storage.k8s.io/pv/name", "pvc-1")]);
    for driver in [&one, &other] {
        assert_eq!(
            driver.create(&request),
            Ok(Volume { capacity_bytes: 4 * MIB, volume_id: "pvc-1".into(), ..Volume::default() })
        );
    }
    let query = ValidateVolumeCapabilitiesRequest {
        volume_id: "pvc-1".into(),
        volume_capabilities: vec![read_write_many()],
    };
    let response: ValidateVolumeCapabilitiesResponse =
        one.call("Controller/ValidateVolumeCapabilities", &query).expect("valid");
    assert_eq!(response.confirmed, Some(Confirmed { volume_capabilities: vec![read_write_many()] }));
    let [here, _, there, reads] =
        [(&one, "a", false), (&one, "a", false), (&other, "b", false), (&other, "c", true)]
            .map(|(driver, pod, readonly)| driver.publish("pvc-1", pod, readonly).expect("mounted"));
    assert!(is_mounted(&here) && attribute(&here, "user.kos.ec") == "2+1");
    assert!(
        statvfs(&here)
            .expect("statvfs")
            .f_flag
            .contains(StatVfsMountFlags::NOSUID | StatVfsMountFlags::NODEV)
    );

    // Pods on two machines share the volume and its quota, whichever user they run as.
    let mut pod = Command::new("sh");
    pod.args(["-c", "echo one > shared"]).current_dir(&here).uid(4001).gid(4001);
    fs::set_permissions(one.dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("chmod");
    assert!(pod.status().expect("sh").success());
    File::options()
        .append(true)
        .open(there.join("shared"))
        .and_then(|mut file| file.write_all(b"two\n"))
        .expect("append");
    assert_eq!(fs::read_to_string(reads.join("shared")).expect("read"), "one\ntwo\n");
    assert_eq!(write(&reads.join("new"), 1), Err(ErrorKind::ReadOnlyFilesystem));
    assert_eq!(
        (write(&here.join("three"), 3), write(&there.join("two"), 2)),
        (Ok(()), Err(ErrorKind::QuotaExceeded))
    );
    let usage = one.stats("pvc-1", "a").expect("its usage").usage.remove(0);
    assert!(usage.total == 4 * MIB && usage.used >= 3 * MIB && usage.available <= MIB, "{usage:?}");

    // The driver is stateless, and mounted volumes keep working while it is down.
    one.kill();
    assert_eq!(fs::metadata(here.join("three")).expect("stat").len(), 3 << 20);
    one.process = spawn(&daemon.mount(), one.dir.path());
    setxattr(&here, "trusted.kos.quota", b"bytes=4M inodes=99", XattrFlags::empty())
        .expect("a quota by hand");
    assert_eq!([8, 8, 6].map(|mib| one.expand("pvc-1", mib * MIB)), [Ok(8 * MIB); 3]);
    assert!(attribute(&here, "trusted.kos.quota").ends_with(" inodes=99"));
    assert_eq!(write(&there.join("two"), 2), Ok(()));

    for (driver, pod) in [(&one, "a"), (&one, "a"), (&other, "b"), (&other, "c")] {
        assert_eq!(driver.unpublish("pvc-1", pod), Ok(Empty {}));
        assert!(!driver.target(pod).exists());
    }
    assert!(daemon.mem().join("volumes/pvc-1/shared").exists());
    let mut chattr = Command::new("sh");
    chattr.args(["-ec", "mkdir d; touch d/f; mkfifo d/pipe; chattr +i d/f shared .; chattr +a d"]);
    assert!(chattr.current_dir(daemon.mem().join("volumes/pvc-1")).status().expect("sh").success());
    assert_eq!([other.delete("pvc-1"), one.delete("pvc-1")], [Ok(Empty {}), Ok(Empty {})]);
    assert_eq!(fs::read_dir(daemon.mem().join("volumes")).expect("lists").count(), 0);
    assert_eq!(fs::metadata(daemon.mem().join("volumes")).expect("stat").mode() & 0o777, 0o700);
    second.umount(false);
    daemon.stop();
}

#[test]
fn invalid_requests_fail_with_spec_status_codes() {
    let mut daemon = Daemon::start();
    let (driver, all) = (Driver::start(&daemon.mount()), daemon.mem().join("volumes"));
    let good = claim("good", MIB, &[]);
    fs::create_dir(&all).and_then(|()| chown(&all, Some(4001), None)).expect("a user's");
    assert_eq!(driver.create(&good), Err(Code::FailedPrecondition));
    fs::remove_dir(&all).expect("rmdir");
    driver.create(&good).expect("made");

    let with =
        |capability| CreateVolumeRequest { volume_capabilities: vec![capability], ..claim("new", MIB, &[]) };
    let mount = |fs_type: &str, flag: &str| {
        Some(MountVolume { fs_type: fs_type.into(), mount_flags: vec![flag.into()] })
    };
    for request in [
        claim("", MIB, &[]),
        claim("new", -1, &[]),
        claim("new", MIB, &[("colour", "red")]),
        claim("new", MIB, &[("durability", "wood")]),
        claim("new", MIB, &[("pin", "ram"), ("durability", "disk")]),
        CreateVolumeRequest { volume_capabilities: Vec::new(), ..good.clone() },
        CreateVolumeRequest { volume_content_source: Some(Empty {}), ..good.clone() },
        with(VolumeCapability { block: Some(Empty {}), mount: None, ..read_write_many() }),
        with(VolumeCapability { access_mode: None, ..read_write_many() }),
        with(VolumeCapability { mount: mount("ext4", "rw"), ..read_write_many() }),
        with(VolumeCapability { mount: mount("", "suid"), ..read_write_many() }),
    ] {
        assert_eq!(driver.create(&request), Err(Code::InvalidArgument), "{request:?}");
    }
    assert_eq!(fs::read_dir(&all).expect("lists").count(), 1, "nothing is left of them");
    for request in [claim("good", 2 * MIB, &[]), claim("good", MIB, &[("ec", "1+1")])] {
        assert_eq!(driver.create(&request), Err(Code::AlreadyExists), "{request:?}");
    }
    assert_eq!(driver.call_with("Controller/CreateSnapshot", &[]), Err(Code::Unimplemented));
    assert_eq!(driver.call_with("Controller/CreateVolume", &[0xff]), Err(Code::Internal));
    assert_eq!(
        (driver.expand("none", MIB), driver.delete("")),
        (Err(Code::NotFound), Err(Code::InvalidArgument))
    );

    // A pre-existing directory can be mounted, but the driver never deletes it.
    fs::create_dir(daemon.mem().join("data"))
        .and_then(|()| symlink("data", daemon.mem().join("link")))
        .expect("made");
    for id in ["none", "/mem/none", "/mem/link", "/mem/../jobs"] {
        assert_eq!(driver.publish(id, "a", false), Err(Code::NotFound), "{id}");
    }
    let target = driver.publish("/mem/data", "a", false).expect("mounted");
    fs::write(target.join("file"), "kept").expect("write");
    assert_eq!(
        [driver.publish("good", "a", false), driver.publish("/mem/data", "a", true)],
        [Err(Code::AlreadyExists), Err(Code::AlreadyExists)]
    );
    assert_eq!(
        [driver.stats("good", "a"), driver.stats("good", "b")],
        [Err(Code::NotFound), Err(Code::NotFound)]
    );
    let open = File::open(target.join("file")).expect("open");
    assert_eq!(driver.unpublish("/mem/data", "a"), Err(Code::FailedPrecondition));
    drop(open);
    driver.unpublish("/mem/data", "a").expect("unpublishes");
    assert_eq!(driver.delete("/mem/data"), Err(Code::InvalidArgument));
    assert_eq!(fs::read_to_string(daemon.mem().join("data/file")).expect("read"), "kept");

    let twice = command(&daemon.mount(), driver.dir.path()).output().expect("kos csi");
    assert!(
        !twice.status.success() && String::from_utf8_lossy(&twice.stderr).contains("in use"),
        "{twice:?}"
    );
    assert_eq!(fs::metadata(driver.dir.path().join("plugin/csi.sock")).expect("stat").mode() & 0o077, 0);
    daemon.stop();
}

#[test]
fn kosfs_outage_blocks_create_but_allows_unpublish_and_later_remount() {
    let mut daemon = Daemon::start();
    let driver = Driver::start(&daemon.mount());
    driver.create(&claim("kept", MIB, &[])).expect("made");
    let [stays, _] = ["stays", "goes"].map(|pod| driver.publish("kept", pod, false).expect("mounted"));
    fs::write(stays.join("file"), "kept").expect("write");
    daemon.stop();
    assert_eq!(driver.call_with("Identity/Probe", &[]), Err(Code::FailedPrecondition));
    assert_eq!(
        (driver.create(&claim("new", MIB, &[])), driver.delete("kept")),
        (Err(Code::Unavailable), Err(Code::Unavailable))
    );
    assert_eq!(driver.unpublish("kept", "goes"), Ok(Empty {}));
    daemon.spawn();
    driver.publish("kept", "stays", false).expect("remounted");
    assert_eq!(fs::read_to_string(stays.join("file")).expect("read"), "kept");
    assert_eq!(driver.unpublish("kept", "stays"), Ok(Empty {}));
    daemon.stop();
}

#[test]
fn read_only_volume_propagates_as_read_only() {
    let mut daemon = Daemon::start();
    let driver = Driver::start(&daemon.mount());
    driver.create(&claim("data", MIB, &[])).expect("made");
    let [shared, peer] = ["shared", "peer"].map(|name| driver.target(name));
    fs::create_dir(&shared).and_then(|()| fs::create_dir(&peer)).expect("mkdir");
    mount_bind(&shared, &shared)
        .and_then(|()| mount_change(&shared, MountPropagationFlags::SHARED))
        .and_then(|()| mount_bind(&shared, &peer))
        .expect("two mounts that propagate to each other");
    driver.publish("data", "shared/volume", true).expect("mounted");
    assert_eq!(write(&peer.join("volume/new"), 0), Err(ErrorKind::ReadOnlyFilesystem));
    assert_eq!(driver.unpublish("data", "shared/volume"), Ok(Empty {}));
    daemon.stop();
}

/// curl cannot send the kubelet's headers, so this test writes the HTTP/2 frames itself.
#[test]
fn request_whose_authority_is_a_socket_path_is_served() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    let frame = |kind, flags, stream, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let literal = |name: u8, value: &str| [&[0x40 | name, value.len() as u8], value.as_bytes()].concat();
    let (path, authority) =
        (literal(5, "/csi.v1.Identity/GetPluginInfo"), literal(1, "%2Fvar%2Flib%2Fcsi.sock"));
    let driver = Driver::start(Path::new("/nonexistent"));
    let mut socket = UnixStream::connect(driver.dir.path().join("plugin/csi.sock")).expect("connects");
    socket.set_read_timeout(Some(std::time::Duration::from_secs(60))).expect("a timeout");
    socket
        .write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat())
        .expect("writes");
    // The later requests refer to the table entries that the first request has added.
    for (stream, path, authority) in
        [(1, &path[..], &authority[..]), (3, &[0xbf], &[0xbe]), (5, &[0xbf], &authority)]
    {
        let headers = frame(HEADERS, 4, stream, &[&[0x83, 0x86], path, authority].concat());
        socket.write_all(&[headers, frame(DATA, 1, stream, &[0; 5])].concat()).expect("writes");
        let response = loop {
            let mut header = [0; 9];
            socket.read_exact(&mut header).expect("a frame");
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            socket.read_exact(&mut payload).expect("its payload");
            assert_ne!(header[3], RESET, "stream {stream} was refused");
            if header[3] == DATA {
                break payload;
            }
        };
        assert_eq!(GetPluginInfoResponse::decode(&response[5..]).expect("decodes").name, "csi.kosfs");
    }
}
