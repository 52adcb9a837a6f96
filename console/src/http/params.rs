//! Converts errors in a URL's path or query string to messages for users.

use crate::response::{HttpError, HttpResult};
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query};
use std::error::Error;

/// The parsed query string of a URL, or the parse error.
pub(super) type QueryResult<T> = Result<Query<T>, QueryRejection>;
pub(super) type PathResult<T> = Result<Path<T>, PathRejection>;

pub(super) fn query_params<T>(query: QueryResult<T>) -> HttpResult<T> {
    query.map(|query| query.0).map_err(|why| {
        // The parser's message has the form `PARAMETER: CAUSE`, unless it concerns the whole query.
        let cause = why.source().map(ToString::to_string).unwrap_or_default();
        HttpError::bad_request(match cause.split_once(": ") {
            Some((name, _)) => format!("The parameter \"{name}\" in the URL has an invalid value."),
            None => format!("The parameters in the URL are invalid: {cause}."),
        })
    })
}

pub(super) fn path_params<T>(path: PathResult<T>) -> HttpResult<T> {
    path.map(|path| path.0).map_err(|_no| HttpError::not_found("Invalid job ID. A job ID is a number."))
}
