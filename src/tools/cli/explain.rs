//! `outrigger explain`: what happened to a request, by its ID, or what would happen to one that nobody sent.

mod text;

use self::text::format_explanation;
use crate::observe::explain_id;
use outrigger_api::{
    Received,
    explain::{ExplainRequest, Explanation},
};
use outrigger_console::{
    admin::{AdminError, QueryArgs},
    exit,
    failure::Failure,
};

/// Show what happened to a request, or what would happen to one
#[derive(clap::Args, Debug)]
#[command(
    override_usage = "outrigger explain [OPTIONS] [METHOD] URL\n       outrigger explain [OPTIONS] ID",
    after_help = "With a URL, the sidecars that the request would pass report which route, endpoints, rule and limits\n\
                  apply. The request is not sent. With a request ID or a trace ID, shows the hops of a failed or slow\n\
                  request.\n\n\
                  Exit codes: 0 explained, even if the request is rejected, 1 failed, 2 usage error, 3 invalid\n\
                  request, 4 cannot reach the sidecar, 5 no such caller or ID, 6 access denied.\n\n\
                  Examples:\n  \
                  outrigger explain --from cart POST http://pay/charges -H 'x-tenant: a'\n  \
                  outrigger explain --from cart tcp://db:5432\n  \
                  outrigger explain 01a2a8d9-9e02-7353-9b6e-62a173ef2f5b"
)]
pub(super) struct ExplainArgs {
    /// A method (default: GET) and a URL; `tcp://HOST[:PORT]` for a connection; or a request ID or trace ID
    #[arg(value_name = "REQUEST", required = true)]
    words: Vec<String>,
    /// Calling service, or one node. Default: the sidecar that is asked
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    /// Listener of `listeners.http` at which the request arrives. Default: the outbound listener
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// Header of the request; can be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    #[command(flatten)]
    query: QueryArgs,
}

/// Runs the command.
pub(super) fn explain(args: &ExplainArgs) -> Result<(), Failure> {
    let usage = |expected| Failure::new(exit::USAGE, format!("expected {expected}"));
    let (method, url) = match &args.words[..] {
        [method, url] => (method.to_ascii_uppercase(), url.clone()),
        [url] if url.contains("://") => ("GET".to_owned(), url.clone()),
        [id] if args.from.is_none() && args.listener.is_none() && args.headers.is_empty() => {
            return explain_id(&args.query, id);
        }
        _ => return Err(usage("a request like `GET http://pay/charges`, or only an ID")),
    };
    // Not by clap, whose error would repeat the value.
    let headers = args.headers.iter().map(|header| {
        let (name, value) = header.split_once(':').ok_or_else(|| usage("a header like 'name: value'"))?;
        Ok((name.to_owned(), value.to_owned()))
    });
    let request = ExplainRequest {
        from: args.from.clone(),
        listener: args.listener.clone(),
        method,
        url,
        headers: headers.collect::<Result<_, Failure>>()?,
    };
    let body = serde_json::to_string(&request).map_err(Failure::failed)?;
    let explanation: Received<Explanation> =
        args.query.admin.send("POST", "/v1/explain", body).map_err(|error| match error {
            AdminError::Rejected(400, detail) => Failure::new(exit::INVALID, detail),
            error => error.into(),
        })?;
    args.query.output.print(&explanation, |received| format_explanation(received));
    Ok(())
}
