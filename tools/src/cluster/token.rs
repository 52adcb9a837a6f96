//! `kos token`: lists and withdraws the tokens with which machines can join.

use crate::cli::{DataDirArgs, Exit, Failure, Outcome, print_line};
use crate::jobs::table;
use crate::node::data_dir::DataDir;
use crate::node::member::local_metadata;
use crate::node::member::membership::LocalMembership;
use crate::node::nodes;
use kos_rpc::{ActiveToken, JoinToken, list_tokens, withdraw_token};
use kos_types::{Error, printable};
use serde_json::json;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The file holds one token, perhaps with white space around it.
const FILE_BYTES_MAX: u64 = 4096;

#[derive(Debug, clap::Args)]
pub(crate) struct Token {
    /// Withdraw the token with this ID. The machines that have joined with it stay in the cluster
    #[arg(long, value_name = "ID")]
    pub(crate) withdraw: Option<String>,
    /// Print a JSON array
    #[arg(long, conflicts_with = "withdraw")]
    json: bool,
    #[command(flatten)]
    pub(crate) place: DataDirArgs,
}

pub(crate) fn run(args: &Token) -> Outcome {
    let node = DataDir::primary(&args.place)?;
    let host = match LocalMembership::load(&node)? {
        Some(joined) if local_metadata::uses_raft(&node) => joined.host().to_owned(),
        Some(joined) => return joined.refuse_leader_only(&node, "token"),
        None => match nodes::cluster(&node)?.listen {
            Some(listen) => listen.to_string(),
            None => {
                return Err(Failure::new("this node accepts no other machines; `kos init` creates a token"));
            }
        },
    };
    let failed = |error: Error| Failure::new(error.to_string());
    if let Some(id) = &args.withdraw {
        withdraw_token(&host, &node.path, id).map_err(failed)?;
        print_line(format_args!("the token {id} was withdrawn"));
        return Ok(Exit::Done);
    }
    let tokens = list_tokens(&host, &node.path).map_err(failed)?;
    if args.json {
        let object = |ActiveToken { id, left, joins, secs_left, share }| json!({ "id": id, "left": left, "joins": joins, "seconds_left": secs_left, "share": share });
        print_line(format_args!("{:#}", json!(Vec::from_iter(tokens.into_iter().map(object)))));
        return Ok(Exit::Done);
    }
    let row = |ActiveToken { id, left, joins, secs_left, share }| {
        let access = share.map_or_else(|| "all files".to_owned(), |dir: String| printable(&dir).into_owned());
        [
            id,
            format!("{left} of {joins}"),
            format!("{}h{:02}m", secs_left / 3600, secs_left / 60 % 60),
            access,
        ]
    };
    let head = ["ID", "JOINS LEFT", "EXPIRES IN", "ACCESS"].map(str::to_owned);
    print_line(table::render(&Vec::from_iter([head].into_iter().chain(tokens.into_iter().map(row))), None));
    Ok(Exit::Done)
}

/// Reads a token from a file, or from the standard input if the path is `-`.
pub(super) fn read_file(path: &Path) -> Outcome<JoinToken> {
    let mut bytes = Vec::new();
    let read = match path.to_str() {
        Some("-") => io::stdin().take(FILE_BYTES_MAX).read_to_end(&mut bytes),
        _ => File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)),
    };
    read.map_err(|error| Failure::io("read", path, &error))?;
    let text = String::from_utf8_lossy(&bytes);
    text.trim_start_matches('\u{feff}')
        .parse()
        .map_err(|why| Failure::new(format!("{}: {why}", path.display())))
}
