//! Generates the reference pages in `docs/reference/` and checks that they are up to date.
//!
//! The pages are committed so that they can be read without building anything. After changing a
//! command, setting, metric, error code, HTTP route or `.proto` file, refresh them with:
//!
//! ```text
//! COTERIE_GOLDEN=update cargo test --lib reference
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::Path;

use clap::{Arg, Command};
use coterie_core::kv::error::ErrorKind;
use coterie_node::config::settings;
use coterie_node::telemetry::Metrics;
use coterie_proto::v1::DESCRIPTORS;
use coterie_redis::Support;
use prost::Message;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use serde_json::Value;

/// Separates the hand-written introduction of a page from the generated part.
const MARKER: &str = "<!-- Generated below: COTERIE_GOLDEN=update cargo test --lib reference -->\n";

fn page_path(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference").join(name)
}

/// Compares the part of a page below [`MARKER`] with `generated`, or replaces it.
fn check_page(name: &str, generated: &str) {
    let page = fs::read_to_string(page_path(name)).unwrap();
    let (introduction, current) = page.split_once(MARKER).expect("the page contains the marker");
    if std::env::var("COTERIE_GOLDEN").is_ok_and(|value| value == "update") {
        fs::write(page_path(name), format!("{introduction}{MARKER}{generated}")).unwrap();
        return;
    }
    assert!(
        current == generated,
        "docs/reference/{name} is out of date; run COTERIE_GOLDEN=update cargo test --lib reference"
    );
}

/// Formats text as one line of Markdown that is safe inside a table cell.
fn cell(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    // Even-numbered parts are outside code spans, where these characters would start markup.
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*").replace('[', "\\["),
        _ => part.to_owned(),
    };
    line.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

#[test]
fn cli_page_is_current() {
    let mut cli = crate::cli::cli_definition();
    cli.build();
    let mut page = String::from("\n## Client options\n");
    write_arguments(&mut page, cli.get_arguments().filter(|arg| arg.is_global_set()));
    let _ = writeln!(page, "\n```text\n{}\n```", crate::cli::failure::EXIT_CODES);
    for command in cli.get_subcommands() {
        write_command(&mut page, &cli, command, "coterie");
    }
    check_page("cli.md", &page);
}

fn write_command(page: &mut String, cli: &Command, command: &Command, parent: &str) {
    if command.get_name() == "help" {
        return;
    }
    let path = format!("{parent} {}", command.get_name());
    let level = "#".repeat(path.split(' ').count());
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let _ = writeln!(page, "\n{level} {path}\n\n{}.", cell(about.trim_end_matches('.')));
    if command.has_subcommands() {
        command.get_subcommands().for_each(|child| write_command(page, cli, child, &path));
        return;
    }
    let usage = command.clone().render_usage();
    let examples = command.get_after_help().unwrap();
    let _ = writeln!(page, "\n```text\n{usage}\n\n{examples}\n```");
    if command.get_name() == "serve" {
        page.push_str("\nSee [Settings](settings.md) for the options.\n");
        return;
    }
    let is_client_option = |arg: &Arg| cli.get_arguments().any(|it| it.get_id() == arg.get_id());
    write_arguments(page, command.get_arguments().filter(|arg| !is_client_option(arg)));
}

fn write_arguments<'a>(page: &mut String, args: impl Iterator<Item = &'a Arg>) {
    let mut rows = String::new();
    for arg in args.filter(|arg| !arg.is_hide_set()) {
        let mut help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        if arg.get_action().takes_values() {
            let values = arg.get_possible_values();
            let values: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
            if !values.is_empty() {
                let _ = write!(help, " [values: {}]", values.join(", "));
            }
            if let [default] = arg.get_default_values() {
                let _ = write!(help, " [default: {}]", default.display());
            }
        }
        if let Some(variable) = arg.get_env() {
            let _ = write!(help, " [env: `{}`]", variable.display());
        }
        let short = arg.get_short().filter(|_| arg.get_long().is_some());
        let short = short.map(|short| format!("-{short}, ")).unwrap_or_default();
        let _ = writeln!(rows, "| {} | {} |", cell(&format!("`{short}{arg}`")), cell(&help));
    }
    if !rows.is_empty() {
        let _ = write!(page, "\n| Argument | Description |\n|---|---|\n{rows}");
    }
}

#[test]
fn settings_page_is_current() {
    let mut page = String::new();
    let mut section = None;
    for setting in settings::all() {
        if section.replace(setting.section) != Some(setting.section) {
            let _ = match setting.section {
                "" => writeln!(page, "\n## Top level"),
                name => writeln!(page, "\n## `[{name}]`"),
            };
            page.push_str("\n| Flag and environment variable | Default | Description |\n");
            page.push_str("|---|---|---|\n");
        }
        let flag = cell(&format!("`--{} {}`", setting.name, setting.placeholder));
        let variable = setting.env_var();
        let default = setting.default_text();
        let default = if default.is_empty() { default } else { format!("`{default}`") };
        let help = cell(setting.help);
        let dynamic = if setting.can_change() { " **Dynamic.**" } else { "" };
        let _ = writeln!(page, "| {flag}<br>`{variable}` | {default} | {help}.{dynamic} |");
    }
    check_page("settings.md", &page);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the process metrics need /proc")]
fn metrics_page_is_current() {
    let mut page = String::from("\n| Metric | Type | Description |\n|---|---|---|\n");
    for metric in Metrics::descriptions() {
        let _ = writeln!(page, "| `{}` | {} | {} |", metric.name, metric.kind, cell(&metric.help));
    }
    check_page("metrics.md", &page);
}

#[test]
fn redis_commands_page_is_current() {
    let yes_or_no = |flag| if flag { "Yes" } else { "No" };
    let support = |support| match support {
        Support::NotApplicable => "",
        other => yes_or_no(other == Support::Yes),
    };
    let mut page = String::new();
    let mut family = "";
    for command in coterie_redis::commands() {
        if family != command.family {
            family = command.family;
            let _ = writeln!(page, "\n## {family}\n");
            page.push_str("| Command | Writes | In scripts | Across shards | Quorum keyspaces |\n");
            page.push_str("|---|---|---|---|---|\n");
        }
        let _ = writeln!(
            page,
            "| `{}` | {} | {} | {} | {} |",
            command.name.to_uppercase(),
            if command.is_blocking { "Blocking" } else { yes_or_no(command.is_write) },
            yes_or_no(command.in_scripts),
            support(command.across_shards),
            support(command.on_quorum_keyspaces),
        );
    }
    check_page("redis-commands.md", &page);
}

#[test]
fn errors_page_is_current() {
    let mut rows = BTreeSet::new();
    for kind in ErrorKind::ALL {
        let outcome = kind.outcome.map_or("varies".to_owned(), |it| format!("`{}`", it.name()));
        let exit = kind.exit.map_or("by outcome".to_owned(), |exit| (exit as u8).to_string());
        let ErrorKind { code, grpc, http, .. } = kind;
        rows.insert(format!("| `{code}` | {outcome} | {grpc:?} | {http} | {exit} |\n"));
    }
    let header =
        "\n| Code | Outcome | gRPC status | HTTP status | Exit code |\n|---|---|---|---|---|\n";
    check_page("errors.md", &format!("{header}{}", String::from_iter(rows)));
}

#[test]
fn errors_page_explains_every_code() {
    let page = fs::read_to_string(page_path("errors.md")).unwrap();
    let (explanations, _) = page.split_once(MARKER).unwrap();
    for ErrorKind { code, .. } in ErrorKind::ALL {
        assert!(explanations.contains(&format!("| `{code}` |")), "errors.md must explain {code}");
    }
}

#[test]
fn http_page_is_current() {
    let document = coterie_api::openapi_document();
    let mut page = format!("\n{}\n", text(&document["info"]["description"]));
    for tag in items(&document["tags"]) {
        let _ = writeln!(page, "\n## {}", text(&tag["description"]));
        // The operations on `/kv/{key}` repeat those on `/v1/kv/{keyspace}/{key}`.
        for (path, item) in entries(&document["paths"]).filter(|(path, _)| *path != "/kv/{key}") {
            for (method, operation) in entries(item).filter(|(_, it)| it["tags"][0] == tag["name"])
            {
                let _ = writeln!(page, "\n### `{} {path}`", method.to_uppercase());
                write_operation(&mut page, operation);
            }
        }
    }
    page.push_str("\n## Error responses\n");
    let errors = entries(&document["components"]["responses"]);
    write_responses(&mut page, errors.map(|(name, it)| (name.trim_start_matches("Error"), it)));
    page.push_str("\n## Response headers\n\n| Header | Description |\n|---|---|\n");
    let operations = entries(&document["paths"]).flat_map(|(_, item)| entries(item));
    let responses = operations.flat_map(|(_, operation)| entries(&operation["responses"]));
    let responses = responses.chain(entries(&document["components"]["responses"]));
    let headers: BTreeMap<_, _> = responses.flat_map(|(_, it)| entries(&it["headers"])).collect();
    for (name, header) in headers {
        let _ = writeln!(page, "| `{name}` | {} |", cell(text(&header["description"])));
    }
    page.push_str("\n## Schemas\n\nA field that is marked as optional may be absent.\n");
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let messages: BTreeSet<&str> =
        files.iter().flat_map(|file| &file.message_type).map(|message| message.name()).collect();
    let mut linked = Vec::new();
    for (name, schema) in entries(&document["components"]["schemas"]) {
        if messages.contains(name.as_str()) && !HTTP_SCHEMAS.contains(&name.as_str()) {
            linked.push(name.to_lowercase());
        } else {
            write_schema(&mut page, "###", name, schema);
        }
    }
    for anchor in linked {
        page = page.replace(&format!("](#{anchor})"), &format!("](grpc.md#{anchor})"));
    }
    let page = extract_common_rows(&page, "Parameter", 2);
    check_page("http.md", &extract_common_rows(&page, "Field", 3));
}

/// The schemas that have the name of a protobuf message, but their own definition.
const HTTP_SCHEMAS: [&str; 4] = ["Field", "FieldOperation", "OperationResult", "WatchEvent"];

/// Moves the rows that occur in at least `min_count` tables to a final section, and leaves their
/// names behind. Applies to the tables whose first column is called `column`.
fn extract_common_rows(page: &str, column: &str, min_count: usize) -> String {
    fn name_of(row: &str) -> &str {
        row.split('|').nth(1).unwrap_or_default().trim()
    }
    let is_table = |block: &str| block.starts_with(&format!("| {column} |"));
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut header = Vec::new();
    for table in page.split("\n\n").filter(|block| is_table(block)) {
        header = table.lines().take(2).collect();
        table.lines().skip(2).for_each(|row| *counts.entry(row).or_default() += 1);
    }
    // A name must identify one row, so only its most frequent row is moved.
    let mut frequent: Vec<_> =
        counts.into_iter().filter(|(_, count)| *count >= min_count).collect();
    frequent.sort_by_key(|(_, count)| *count);
    let mut common = BTreeMap::new();
    for (row, _) in frequent {
        common.insert(name_of(row), row);
    }
    let noun = column.to_lowercase();
    let mut blocks = Vec::new();
    for block in page.trim_end().split("\n\n") {
        if !is_table(block) {
            blocks.push(block.to_owned());
            continue;
        }
        let (moved, kept): (Vec<&str>, Vec<&str>) =
            block.lines().partition(|row| common.get(name_of(row)) == Some(row));
        if !moved.is_empty() {
            let names: Vec<&str> = moved.into_iter().map(name_of).collect();
            blocks.push(format!("[Common {noun}s](#common-{noun}s): {}.", names.join(", ")));
        }
        if kept.len() > header.len() {
            blocks.push(kept.join("\n"));
        }
    }
    let table: Vec<&str> = header.into_iter().chain(common.into_values()).collect();
    format!("{}\n\n## Common {noun}s\n\n{}\n", blocks.join("\n\n"), table.join("\n"))
}

fn write_operation(page: &mut String, operation: &Value) {
    let about = format!("{}\n\n{}", text(&operation["summary"]), text(&operation["description"]));
    let _ = writeln!(page, "\n{}", about.trim());
    if operation["parameters"].is_array() {
        page.push_str("\n| Parameter | In | Type | Description |\n|---|---|---|---|\n");
    }
    for parameter in items(&operation["parameters"]) {
        let _ = writeln!(
            page,
            "| `{}` | {} | {}{} | {} |",
            text(&parameter["name"]),
            text(&parameter["in"]),
            schema_type(&parameter["schema"]),
            if parameter["required"] == true { ", required" } else { "" },
            cell(text(&parameter["description"])),
        );
    }
    if let Some(body) = operation.get("requestBody") {
        let _ = writeln!(page, "\nRequest body: {}.", body_types(body).join(", or "));
    }
    let (errors, own): (Vec<_>, Vec<_>) = entries(&operation["responses"]).partition(|(_, it)| {
        it["$ref"].is_string() || text(&it["description"]).starts_with("The request failed")
    });
    write_responses(page, own.into_iter().map(|(status, it)| (status.as_str(), it)));
    if !errors.is_empty() {
        let statuses: Vec<&str> = errors.iter().map(|(status, _)| status.as_str()).collect();
        let _ = writeln!(page, "\n[Error responses](#error-responses): {}.", statuses.join(", "));
    }
}

fn write_responses<'a>(page: &mut String, responses: impl Iterator<Item = (&'a str, &'a Value)>) {
    page.push_str("\n| Status | Body | Description |\n|---|---|---|\n");
    for (status, response) in responses {
        let about = cell(text(&response["description"]));
        let _ = writeln!(page, "| {status} | {} | {about} |", body_types(response).join("<br>"));
    }
}

/// Describes each media type of a request or response body.
fn body_types(body: &Value) -> Vec<String> {
    let describe = |(media_type, media): (&String, &Value)| match &media["schema"] {
        schema if schema["$ref"].is_null() => format!("`{media_type}`"),
        schema if media_type == "application/json" => schema_type(schema),
        schema => format!("`{media_type}`: {}", schema_type(schema)),
    };
    entries(&body["content"]).map(describe).collect()
}

fn write_schema(page: &mut String, level: &str, name: &str, schema: &Value) {
    let _ = writeln!(page, "\n{level} {name}");
    if let Some(about) = schema["description"].as_str() {
        let _ = writeln!(page, "\n{}", cell(about));
    }
    if schema["anyOf"].is_array() {
        let _ = writeln!(page, "\nEither {}.", schema_type(schema));
    }
    let inline = items(&schema["anyOf"]).filter(|variant| variant["title"].is_string());
    for variant in items(&schema["oneOf"]).chain(inline) {
        write_schema(page, "####", text(&variant["title"]), variant);
    }
    if schema["properties"].is_object() {
        page.push_str("\n| Field | Type | Description |\n|---|---|---|\n");
    }
    for (field, property) in entries(&schema["properties"]) {
        let is_required = items(&schema["required"]).any(|required| required == field);
        let optional = if is_required { "" } else { ", optional" };
        let mut described = std::iter::once(property).chain(items(&property["oneOf"]));
        let about = described.find_map(|it| it["description"].as_str()).unwrap_or_default();
        let kind = schema_type(property);
        let _ = writeln!(page, "| `{field}` | {kind}{optional} | {} |", cell(about));
    }
}

/// Describes the type of a JSON schema in a few words.
fn schema_type(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        return type_link(reference.trim_start_matches("#/components/schemas/"));
    }
    let values = items(&schema["enum"]).map(|value| format!("`{}`", text(value)));
    let choices = items(&schema["oneOf"]).chain(items(&schema["anyOf"])).map(schema_type);
    let mut names: Vec<String> = values.chain(choices).collect();
    if names.is_empty() {
        let kinds = schema["type"].as_str().into_iter().chain(items(&schema["type"]).map(text));
        names.extend(kinds.map(|kind| match kind {
            "array" => format!("array of {}", schema_type(&schema["items"])),
            "object" if schema["additionalProperties"].is_object() => {
                format!("map from string to {}", schema_type(&schema["additionalProperties"]))
            }
            _ => kind.to_owned(),
        }));
    }
    names.sort_by_key(|name| name == "null");
    names.join(" or ")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

// Field numbers from `descriptor.proto`. Source locations use them to address a declaration.
const FILE_MESSAGE: i32 = 4;
const FILE_ENUM: i32 = 5;
const FILE_SERVICE: i32 = 6;
const MESSAGE_ONEOF: i32 = 8;
/// The fields of a message, the values of an enum and the methods of a service.
const MEMBER: i32 = 2;

#[test]
fn grpc_page_is_current() {
    let mut services = String::new();
    let mut types = BTreeMap::new();
    for file in FileDescriptorSet::decode(DESCRIPTORS).unwrap().file {
        for (index, service) in (0..).zip(&file.service) {
            let about = comment(&file, &[FILE_SERVICE, index]);
            let _ = writeln!(services, "\n## Service {}\n\n{about}", service.name());
            for (number, method) in (0..).zip(&service.method) {
                let stream = |is_stream| if is_stream { "stream of " } else { "" };
                let _ = writeln!(
                    services,
                    "\n### {}.{}\n\n{}{} → {}{}\n\n{}",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    type_link(method.input_type()),
                    stream(method.server_streaming()),
                    type_link(method.output_type()),
                    comment(&file, &[FILE_SERVICE, index, MEMBER, number]),
                );
            }
        }
        for (index, message) in (0..).zip(&file.message_type) {
            types.insert(message.name().to_owned(), describe_message(&file, index, message));
        }
        for (index, enumeration) in (0..).zip(&file.enum_type) {
            let mut text = comment(&file, &[FILE_ENUM, index]);
            text.push_str("\n\n| Value | Description |\n|---|---|");
            for (number, value) in (0..).zip(&enumeration.value) {
                let about = cell(&comment(&file, &[FILE_ENUM, index, MEMBER, number]));
                let _ = write!(text, "\n| `{}` | {about} |", value.name());
            }
            types.insert(enumeration.name().to_owned(), text);
        }
    }
    let mut page = format!("{services}\n## Messages and enums\n");
    for (name, text) in types {
        let _ = writeln!(page, "\n### {name}\n\n{}", text.trim());
    }
    check_page("grpc.md", &extract_common_rows(&page, "Field", 3));
}

fn describe_message(file: &FileDescriptorProto, index: i32, message: &DescriptorProto) -> String {
    let mut text = comment(file, &[FILE_MESSAGE, index]);
    if message.field.is_empty() {
        return format!("{text}\n\nThis message has no fields.");
    }
    text.push_str("\n\n| Field | Type | Description |\n|---|---|---|");
    for (number, field) in (0..).zip(&message.field) {
        let mut about = comment(file, &[FILE_MESSAGE, index, MEMBER, number]);
        if let Some(oneof) = field.oneof_index.filter(|_| !field.proto3_optional()) {
            let name = message.oneof_decl[oneof as usize].name();
            let shared = comment(file, &[FILE_MESSAGE, index, MESSAGE_ONEOF, oneof]);
            about = format!("Part of oneof `{name}`. {shared} {about}");
        }
        let kind = field_type(message, field);
        let _ = write!(text, "\n| `{}` | {kind} | {} |", field.name(), cell(&about));
    }
    text
}

fn field_type(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    // A map is encoded as a repeated nested message with a key field and a value field.
    let is_entry = |nested: &&DescriptorProto| field.type_name().ends_with(nested.name());
    if let Some(entry) = message.nested_type.iter().find(is_entry) {
        let key = field_type(entry, &entry.field[0]);
        let value = field_type(entry, &entry.field[1]);
        return format!("map from {key} to {value}");
    }
    let name = match field.type_name() {
        "" => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        name => type_link(name),
    };
    match field.label() {
        Label::Repeated => format!("repeated {name}"),
        _ if field.proto3_optional() => format!("optional {name}"),
        _ => name,
    }
}

fn type_link(qualified_name: &str) -> String {
    let name = qualified_name.trim_start_matches(".coterie.v1.");
    format!("[{name}](#{})", name.to_lowercase())
}

/// Returns the comment above the declaration at `path`, with one line per paragraph.
fn comment(file: &FileDescriptorProto, path: &[i32]) -> String {
    let locations = &file.source_code_info.as_ref().unwrap().location;
    let location = locations.iter().find(|location| location.path == path);
    let text = location.map(|location| location.leading_comments()).unwrap_or_default();
    let unwrap_lines = |paragraph: &str| paragraph.split_whitespace().collect::<Vec<_>>().join(" ");
    text.trim().split("\n\n").map(unwrap_lines).collect::<Vec<_>>().join("\n\n")
}
