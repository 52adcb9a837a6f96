//! The program `kos`.

fn main() {
    kos_tools::main()
}
