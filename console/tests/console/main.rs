//! The console of a real node: by curl, in a browser and in a terminal. Each test has a network, mounts and users of its own.

mod api;
mod bounds;
mod browser;
mod chromium;
mod keys;
mod life;
mod node;
mod pages;
mod prometheus;
mod summaries;
mod top;
