//! `cors` of a route: what pages of other origins may do.

use std::time::Duration;

use http::HeaderValue;
use serde_json::{Value, json};

use crate::{
    codec::{DURATION, FLAG, List, Plain, text},
    codes,
    fields::each,
    form,
    keys::{OptionalMapping, keys},
    report::{Report, error, fault},
    tree::Node,
    value,
};
use outrigger_policy::cors::{CorsParams, Names, OriginPattern};

/// `cors`; nothing is inherited.
pub(super) const CORS_SECTION: OptionalMapping<CorsParams> = OptionalMapping(&CORS, |_| CorsParams {
    allow_origins: Vec::new(),
    allow_methods: Names::None,
    allow_headers: Names::None,
    expose_headers: Names::None,
    allow_credentials: false,
    // What browsers assume without the field.
    max_age: Duration::from_secs(5),
});

keys! {
    static CORS: CorsParams = "cors", "allow_origins: [\"https://shop.example\"]" {
        "allow_origins" => allow_origins: List("origins", text(origin)); needs "[\"https://shop.example\"]";
            aliases ["origins", "allow_origin", "allowed_origins"],
        "allow_methods" => allow_methods: METHODS; aliases ["methods"],
        "allow_headers" => allow_headers: HEADERS; aliases ["headers"],
        "expose_headers" => expose_headers: HEADERS,
        "allow_credentials" => allow_credentials: FLAG; aliases ["credentials"],
        "max_age" => max_age: DURATION,
    }
    check |params, fields, report| {
        if params.allow_credentials && params.allow_origins.iter().any(OriginPattern::includes_strangers) {
            fault(codes::OPEN_CORS, fields.span_of("allow_origins"), "every web site could read what your users may read")
                .label("anybody can have such an origin, and `allow_credentials` is `true`")
                .help("list your own origins, as in `allow_origins: [\"https://*.shop.example\"]`, or remove `allow_credentials`")
                .add_to(report);
            // For a route that is stored already.
            params.allow_credentials = false;
        }
    };
}

const METHODS: Plain<Names> =
    Plain { read: |node, report| names(node, "methods", form::method, report), show: show_names };
const HEADERS: Plain<Names> =
    Plain { read: |node, report| names(node, "header names", form::header_name, report), show: show_names };

fn origin(node: &Node, report: &mut Report) -> Option<OriginPattern> {
    let scalar = value::text_scalar(node, "an origin", "https://shop.example", report)?;
    OriginPattern::parse(&scalar.text).or_else(|| {
        form::malformed(node, scalar, "an origin")
            .label("expected `scheme://host` or `scheme://host:port`, without a path")
            .help("for example `https://shop.example`, `\"https://*.shop.example\"` or `\"*\"`")
            .fail(report)
    })
}

/// Reads a list of names; `*` among them stands for all.
fn names<N: ToString>(
    node: &Node,
    what: &str,
    read: fn(&Node, &mut Report) -> Option<N>,
    report: &mut Report,
) -> Option<Names> {
    let names = each(node, what, report, |node, report| read(node, report).as_ref().map(N::to_string))?;
    if names.is_empty() {
        return Some(Names::None);
    }
    if names.iter().any(|name| name == ANY) {
        return Some(Names::Any);
    }
    let list = HeaderValue::try_from(names.join(SEPARATOR)).ok();
    list.map(Names::Listed)
        .or_else(|| error(codes::MALFORMED, node.span, format!("invalid {what}")).fail(report))
}

fn show_names(names: &Names) -> Value {
    match names {
        Names::None => Value::Null,
        Names::Listed(list) => list.to_str().unwrap_or_default().split(SEPARATOR).collect(),
        Names::Any => json!([ANY]),
    }
}

const ANY: &str = "*";
const SEPARATOR: &str = ", ";
