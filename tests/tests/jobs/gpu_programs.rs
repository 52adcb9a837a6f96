//! Tests of the example clients of the GPU memory tier: `examples/python/kosgpu.py` and its C equivalent.

use crate::gpus::run_with_fake_gpu;

/// Common setup for the test scripts. It defines `read` and `write` as explicit CUDA copies, because no array
/// library supports the simulated GPU.
const PRELUDE: &str = r#"
cat >begin.py <<'PYTHON'
import ctypes, json, os, struct, subprocess, sys
import kosgpu
def read(array, size):
    data = ctypes.create_string_buffer(size)
    address = ctypes.c_uint64(array.__cuda_array_interface__["data"][0])
    kosgpu.cuda("cuMemcpyDtoH_v2", data, address, ctypes.c_size_t(size))
    return data.raw
def write(array, data):
    address = ctypes.c_uint64(array.__cuda_array_interface__["data"][0])
    kosgpu.cuda("cuMemcpyHtoD_v2", address, data, ctypes.c_size_t(len(data)))
PYTHON
export PYTHONPATH="$EXAMPLE/../python:$PWD" PYTHONDONTWRITEBYTECODE=1
"#;

fn run_script(script: &str) -> Vec<String> {
    run_with_fake_gpu(&[PRELUDE, script].concat()).split_off(1)
}

#[test]
fn safetensors_are_exposed_as_named_gpu_arrays() {
    let lines = run_script(
        r#"
        python3 - <<'PYTHON'
from begin import *
header = json.dumps({
    "__metadata__": {"format": "pt"},
    "a": {"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]},
    "b": {"dtype": "BF16", "shape": [2], "data_offsets": [24, 28]},
}).encode()
path = "kos/mem/model.safetensors"
with open(path, "wb") as file:
    file.write(struct.pack("<Q", len(header)) + header + struct.pack("<6f", *range(6)) + b"wxyz")
try:
    kosgpu.tensors(path)
except OSError as error:
    print("seal" in str(error))
os.setxattr(path, "user.kos.seal", b"1")
found = kosgpu.tensors(path)
for name, array in found.items():
    about = array.__cuda_array_interface__
    print(name, about["shape"], about["typestr"], about["version"])
print(struct.unpack("<6f", read(found["a"], 24)), read(found.pop("b"), 4))
# What is left keeps the memory mapped.
print(read(found["a"], 4) == bytes(4))
PYTHON
        clang -o take "$EXAMPLE/../gpu_memory/take.c" -L/mnt -l:libcuda.so.1
        export KOS_GPU_MEMORY=$(cat kos/sys/gpu-memory)
        ./take kos/mem/model.safetensors | tail -c +9; echo
        ./take kos/mem 2>&1 || echo "refused"
        "#,
    );
    let [unsealed, a, b, values, kept, from_c, .., refused] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!([unsealed, kept], ["True"; 2]);
    assert_eq!([a, b], ["a (2, 3) <f4 3", "b (2,) <u2 3"]);
    assert_eq!(values, "(0.0, 1.0, 2.0, 3.0, 4.0, 5.0) b'wxyz'");
    assert_eq!((from_c.as_str(), refused.as_str()), (r#"{"__meta"#, "refused"));
}

#[test]
fn shared_buffer_can_be_sealed_after_a_writer_is_killed() {
    let lines = run_script(
        r#"
        python3 - <<'PYTHON'
from begin import *
path = "kos/mem/buffer"
buffer = kosgpu.create(path, 1000)
other = "from begin import *; write(kosgpu.take('kos/mem/buffer'), b'words'); os.kill(os.getpid(), 9)"
print(subprocess.run([sys.executable, "-c", other]).returncode)
print(buffer.is_sealed, read(buffer, 7))
buffer.seal()
data = open(path, "rb").read()
print(len(data), data[:7], os.getxattr(path, "user.kos.seal"))
again = kosgpu.take(path)
print(again.is_sealed, again.size, read(again, 5))
try:
    kosgpu.create(path, 1000)
except FileExistsError:
    print("there")
PYTHON
        "#,
    );
    let expected =
        ["-9", r"False b'words\x00\x00'", r"1000 b'words\x00\x00' b'1'", "True 1000 b'words'", "there"];
    assert_eq!(lines, expected);
}

#[test]
fn tensors_are_aligned_and_plain_take_stays_unshifted() {
    let lines = run_script(
        r#"
        python3 - <<'PYTHON'
from begin import *
header = json.dumps({
    "c": {"dtype": "C64", "shape": [1], "data_offsets": [0, 8]},
    "f4": {"dtype": "F4", "shape": [2, 4], "data_offsets": [8, 12]},
    "f6": {"dtype": "F6_E2M3", "shape": [2, 2], "data_offsets": [12, 15]},
}).encode().ljust(259)
def sealed(path, data):
    with open(path, "wb") as file:
        file.write(data)
    os.setxattr(path, "user.kos.seal", b"1")
    return path
# The shift moves the end of this file into a second allocation unit.
data = (struct.pack("<Q", len(header)) + header + b"complex!foursix").ljust(2 << 20)
path = sealed("kos/mem/model", data)
found = kosgpu.tensors(path)
print(found["c"].__cuda_array_interface__["data"][0] % 256, read(found["f6"], 3))
print([array.__cuda_array_interface__["shape"] for array in found.values()])
old, new = kosgpu.Memory(path, open(path, "rb"), "take", "", 0), kosgpu.take(path)
print(old.pointer % 256, read(old, old.size) == data, new.pointer % 256, read(new, new.size) == data)
print(set(read(kosgpu.Array(new.pointer - 245, [245], "|u1"), 245)))
print(os.path.sameopenfile(new.descriptor, found["c"].of.descriptor))
try:
    kosgpu.tensors(sealed("kos/mem/truncated", data[:280]))
except ValueError as error:
    print("f6 is outside" in str(error))
PYTHON
        "#,
    );
    assert_eq!(lines, ["0 b'six'", "[(1,), (2, 2), (3,)]", "0 True 245 True", "{0}", "True", "True"]);
}

#[test]
fn seal_and_unmap_wait_for_the_buffers_own_gpu() {
    let lines = run_script(
        r#"
        python3 - <<'PYTHON'
from begin import *
from ctypes import byref, c_size_t, c_uint64, c_void_p
buffer = kosgpu.create("kos/mem/buffer", 5)
stream, other, current = c_void_p(), c_void_p(), c_void_p()
kosgpu.cuda("cuStreamCreate", byref(stream), 0)
kosgpu.cuda("cuDevicePrimaryCtxRetain", byref(other), 1)
kosgpu.cuda("cuCtxSetCurrent", other)
source, target = ctypes.create_string_buffer(b"words"), ctypes.create_string_buffer(5)
kosgpu.cuda("cuMemcpyHtoDAsync_v2", c_uint64(buffer.pointer), source, c_size_t(5), stream)
buffer.seal()
kosgpu.cuda("cuMemcpyDtoHAsync_v2", target, c_uint64(buffer.pointer), c_size_t(5), stream)
del buffer
kosgpu.cuda("cuCtxGetCurrent", byref(current))
print(open("kos/mem/buffer", "rb").read(), target.raw, current.value == other.value)
PYTHON
        "#,
    );
    assert_eq!(lines, ["b'words' b'words' True"]);
}
