//! Derives openapi.json from the types of the documents, and checks that the file is current.

mod operations;

use schemars::{JsonSchema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use crate::{API, Document, OPENAPI, sidecar::ProblemDocument};

#[test]
fn the_openapi_file_is_derived_from_the_types() {
    let derived = format!("{:#}\n", document());
    if std::env::var_os("OUTRIGGER_UPDATE").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), derived).unwrap();
    } else {
        assert!(
            derived == OPENAPI,
            "src/api/openapi.json is stale: OUTRIGGER_UPDATE=1 cargo test -p outrigger-api"
        );
    }
}

/// One method of one path.
struct Operation {
    method: &'static str,
    path: &'static str,
    summary: &'static str,
    /// Names of the query parameters, all optional as far as OpenAPI can tell.
    query: &'static [&'static str],
    /// The forms of the request body; empty without one.
    requests: Vec<Body>,
    /// The forms of a response with status 200.
    responses: Vec<Body>,
}

/// One form of a body.
struct Body {
    media_type: &'static str,
    schema: fn(&mut SchemaGenerator) -> Value,
}

impl Operation {
    fn new(method: &'static str, path: &'static str, summary: &'static str) -> Self {
        Self { method, path, summary, query: &[], requests: Vec::new(), responses: Vec::new() }
    }

    fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    fn takes<T: JsonSchema>(mut self) -> Self {
        self.requests.push(Body { media_type: JSON, schema: |schemas| schemas.subschema_for::<T>().into() });
        self
    }

    fn takes_text(mut self, media_type: &'static str) -> Self {
        self.requests.push(Body { media_type, schema: |_| json!({}) });
        self
    }

    fn returns<T: Document + JsonSchema>(mut self) -> Self {
        self.responses.push(Body { media_type: JSON, schema: document_schema::<T> });
        self
    }

    fn returns_other(mut self, media_type: &'static str) -> Self {
        self.responses.push(Body { media_type, schema: |_| json!({}) });
        self
    }

    fn to_json(&self, requests: &mut SchemaGenerator, responses: &mut SchemaGenerator) -> Value {
        let problem =
            Body { media_type: "application/problem+json", schema: document_schema::<ProblemDocument> };
        let mut json = json!({
            "summary": self.summary,
            "responses": {
                "200": { "description": "Success.", "content": content(&self.responses, responses) },
                "default": { "description": "The request was rejected or failed.", "content": content(&[problem], responses) },
            },
        });
        if PROBES.contains(&self.path) {
            json["responses"]["503"] =
                json!({ "description": "A check fails.", "content": content(&self.responses, responses) });
        }
        if !self.requests.is_empty() {
            json["requestBody"] = json!({ "content": content(&self.requests, requests) });
        }
        let parameter = |place: &str, name: &str| json!({ "in": place, "name": name, "required": place == "path", "schema": { "type": "string" } });
        let mut parameters: Vec<_> = self.query.iter().map(|name| parameter("query", name)).collect();
        parameters.extend(self.path.ends_with("{name}").then(|| parameter("path", "name")));
        if self.method != "get" {
            parameters.push(json!({ "$ref": "#/components/parameters/X-Outrigger" }));
        }
        if !parameters.is_empty() {
            json["parameters"] = parameters.into();
        }
        json
    }
}

fn document() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut requests = settings.clone().for_deserialize().into_generator();
    let mut responses = settings.for_serialize().into_generator();
    let mut paths = json!({});
    for operation in operations::all() {
        paths[operation.path][operation.method] = operation.to_json(&mut requests, &mut responses);
    }
    // A type that is both sent and received keeps the schema of requests, in which fewer fields are required.
    let mut schemas = responses.take_definitions(true);
    schemas.extend(requests.take_definitions(true));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Outrigger admin API",
            "version": API,
            "description": "Later releases add fields and paths; they rename and remove none.",
        },
        "security": [{}, { "token": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "parameters": {
                "X-Outrigger": {
                    "in": "header",
                    "name": "X-Outrigger",
                    "description": "Required unless the request has `Content-Type: application/json`.",
                    "schema": { "type": "string", "const": "1" },
                },
            },
        },
    })
}

/// The schema of `T`, with the fields that [`Document::to_json`] adds.
fn document_schema<T: Document + JsonSchema>(schemas: &mut SchemaGenerator) -> Value {
    let own = schemas.subschema_for::<T>().into();
    let Some(kind) = T::KIND else { return own };
    let properties = json!({ "apiVersion": { "const": API }, "kind": { "const": kind } });
    json!({ "allOf": [own, { "type": "object", "properties": properties, "required": ["apiVersion", "kind"] }] })
}

/// The schemas of `bodies` by media type; several of one type are alternatives.
fn content(bodies: &[Body], schemas: &mut SchemaGenerator) -> Map<String, Value> {
    let media = |same: &[Body]| {
        let mut forms: Vec<_> = same.iter().map(|body| (body.schema)(schemas)).collect();
        let schema = if forms.len() == 1 { forms.remove(0) } else { json!({ "anyOf": forms }) };
        (same[0].media_type.to_owned(), json!({ "schema": schema }))
    };
    bodies.chunk_by(|one, next| one.media_type == next.media_type).map(media).collect()
}

const JSON: &str = "application/json";
/// These answer 503 with their usual document.
const PROBES: [&str; 2] = ["/livez", "/readyz"];
