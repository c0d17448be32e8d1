//! Derives openapi.json from the types of the documents, and checks that the file is current.

mod operations;
mod parameters;

use schemars::{
    JsonSchema, Schema, SchemaGenerator,
    generate::SchemaSettings,
    transform::{RecursiveTransform, ReplaceBoolSchemas},
};
use serde_json::{Map, Value, json};

use self::parameters::{NOT_A_FORM, Parameter, name_in};
use crate::{API, Document, OPENAPI, sidecar::ProblemDocument};

#[test]
fn the_openapi_file_is_derived_from_the_types() {
    let derived = format!("{:#}\n", document());
    if std::env::var_os("OUTRIGGER_UPDATE").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), derived).unwrap();
    } else {
        assert!(
            derived == OPENAPI,
            "src/base/api/openapi.json is stale: OUTRIGGER_UPDATE=1 cargo test -p outrigger-api"
        );
    }
}

#[test]
fn every_number_in_a_parameter_has_bounds() {
    let document = document();
    let operations =
        document["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values());
    for parameter in operations.filter_map(|operation| operation["parameters"].as_array()).flatten() {
        let schema = &parameter["schema"];
        assert!(
            schema["type"] != "integer" || (schema["minimum"].is_u64() && schema["maximum"].is_u64()),
            "{parameter}"
        );
    }
}

/// One method of one path.
struct Operation {
    method: &'static str,
    path: &'static str,
    summary: &'static str,
    parameters: Vec<Parameter>,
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
        Self { method, path, summary, parameters: Vec::new(), requests: Vec::new(), responses: Vec::new() }
    }

    fn parameters(self, parameters: &[Parameter]) -> Self {
        Self { parameters: parameters.to_vec(), ..self }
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
                "default": { "description": FAILURE, "content": content(&[problem], responses) },
            },
        });
        if PROBES.contains(&self.path) {
            json["responses"]["503"] =
                json!({ "description": "A check fails.", "content": content(&self.responses, responses) });
        }
        if !self.requests.is_empty() {
            json["requestBody"] = json!({ "required": true, "content": content(&self.requests, requests) });
        }
        let mut parameters = self.parameters.clone();
        parameters.extend(self.path.ends_with("{name}").then(|| name_in(self.path)));
        if self.method != "get" {
            let is_json = matches!(self.requests[..], [Body { media_type: JSON, .. }]);
            parameters.push(if is_json { NOT_A_FORM } else { NOT_A_FORM.required() });
        }
        if !parameters.is_empty() {
            json["parameters"] = parameters.into_iter().map(Parameter::to_json).collect();
        }
        json
    }
}

fn document() -> Value {
    // Some generators of clients cannot read `true` as a schema.
    let mut boolean_schemas = ReplaceBoolSchemas::default();
    boolean_schemas.skip_additional_properties = true;
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .with_transform(boolean_schemas);
    let mut requests = settings.clone().for_deserialize().into_generator();
    // The defaults of a response are for the command line; they say nothing about the sidecar.
    let without_defaults = RecursiveTransform(|schema: &mut Schema| drop(schema.remove("default")));
    let mut responses = settings.with_transform(without_defaults).for_serialize().into_generator();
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
        },
    })
}

/// The schema of `T`, with the fields that [`Document::to_json`] adds.
fn document_schema<T: Document + JsonSchema>(schemas: &mut SchemaGenerator) -> Value {
    let own = schemas.subschema_for::<T>().into();
    let Some(kind) = T::KIND else { return own };
    let properties = json!({ "apiVersion": { "const": API }, "kind": { "const": kind } });
    let with_kind = |form: &Value| json!({ "allOf": [form, { "type": "object", "properties": properties, "required": ["apiVersion", "kind"] }] });
    // Generators of clients expect objects in `allOf`, so each form of an enum is extended by itself.
    match schemas.definitions()[&*T::schema_name()]["anyOf"].as_array() {
        Some(forms) => json!({ "anyOf": forms.iter().map(with_kind).collect::<Value>() }),
        None => with_kind(&own),
    }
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

const FAILURE: &str = "Rejected or failed. After 503 a write has not happened; after 500 or 504 it may have.";
const JSON: &str = "application/json";
/// These answer 503 with their usual document.
const PROBES: [&str; 2] = ["/livez", "/readyz"];
