//! A node alone, on a real mount: what programs see of it, also when its disks, its memory or the daemon fail. One program, so that
//! its tests wait side by side, and it is linked once.

mod acl;
mod compact;
mod compress;
mod control;
mod damage;
mod disks;
mod errors;
mod figures;
mod files;
mod footprint;
mod full;
mod hang;
mod limits;
mod memory;
mod metadata;
mod restart;
mod scrub;
mod seal;
mod settings;
mod small;
mod snapshots;
mod space;
mod spill;
mod times;
