//! Integration tests of the console, using curl, a browser and a terminal.
//!
//! Each test has its own network namespace, mount namespace and user accounts. The `node` module sets these
//! up, and the `chromium` module drives the browser. The other modules contain the tests.

mod api;
mod browser;
mod chromium;
mod keys;
mod lifecycle;
mod node;
mod page_size;
mod pages;
mod prometheus;
mod summaries;
mod top;
