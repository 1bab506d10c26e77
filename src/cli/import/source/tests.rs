//! Reads files as `coterie import` does, and checks the rows or the error.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;

use clap::Parser;
use coterie_client::Field;
use coterie_proto::states::KeyspaceKind;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::csv::{CsvReader, Dialect};
use super::document::DocumentReader;
use super::json::{ItemDetection, JsonReader};
use super::spreadsheet::{escape_cell, unescape_cell};
use super::text::Input;
use super::{SourceArgs, SourceError};
use crate::cli::import::row::{Content, Row, RowExpiry};

#[derive(Parser)]
struct TestCli {
    #[command(flatten)]
    source: SourceArgs,
    #[arg(long, default_value_t = 1)]
    from_line: u64,
}

fn sample(name: &str) -> Vec<u8> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/import_files");
    fs::read(directory.join(name)).unwrap()
}

/// Reads files named `1`, `2` and so on. An error is returned as its message.
fn read_files(kind: KeyspaceKind, options: &str, files: &[&[u8]]) -> Result<Vec<Row>, String> {
    let directory = tempfile::tempdir().unwrap();
    let mut words: Vec<String> = options.split_whitespace().map(str::to_owned).collect();
    for (index, content) in files.iter().enumerate() {
        let path = directory.path().join((index + 1).to_string());
        fs::write(&path, content).unwrap();
        words.push(path.display().to_string());
    }
    let cli = TestCli::try_parse_from(["import".to_owned()].into_iter().chain(words));
    let cli = cli.map_err(|error| error.to_string())?;
    let mut source = cli.source.open(kind, cli.from_line).map_err(|error| error.to_string())?;
    let prefix = format!("{}/", directory.path().display());
    let describe = |error: SourceError| error.failure.to_string().replace(&prefix, "file ");
    std::iter::from_fn(|| source.next_row().map_err(describe).transpose()).collect()
}

fn read(options: &str, content: impl AsRef<[u8]>) -> Result<Vec<Row>, String> {
    read_files(KeyspaceKind::Lww, options, &[content.as_ref()])
}

fn value_of(row: &Row) -> &str {
    let Content::Value(value) = &row.content else { panic!("{row:?}") };
    str::from_utf8(value).unwrap()
}

/// Returns the key and the value of each row.
#[track_caller]
fn stored(options: &str, content: impl AsRef<[u8]>) -> Vec<String> {
    let rows = read(options, content).unwrap();
    rows.iter().map(|row| format!("{} {}", row.key, value_of(row))).collect()
}

#[track_caller]
fn assert_rejected(options: &str, content: impl AsRef<[u8]>, parts: &[&str]) {
    let message = read(options, content).expect_err(parts[0]);
    assert!(parts.iter().all(|part| message.contains(part)), "{parts:?}: {message}");
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn saved_spreadsheets_give_the_same_documents() {
    let expected = String::from_utf8(sample("users.expected.jsonl")).unwrap();
    for (name, column) in
        [("users.csv", "email"), ("users-semicolons.csv", "Email"), ("users-utf16.tsv", "email")]
    {
        let expected = expected.replace("\"email\"", &format!("\"{column}\""));
        let expected: Vec<Value> = expected.lines().map(|line| line.parse().unwrap()).collect();
        for content in [sample(name), gzip(&sample(name))] {
            let to_json = |row: &Row| {
                let document: Value = value_of(row).parse().unwrap();
                json!({ "key": row.key.to_string(), "document": document })
            };
            let rows = read("--key email", content).unwrap();
            assert_eq!(rows.iter().map(to_json).collect::<Vec<_>>(), expected, "{name}");
        }
    }
}

#[test]
fn other_encoding_must_be_named() {
    let content = sample("users-cp1252.csv");
    assert_rejected("--key email", &content, &["line 2", "not UTF-8", "--encoding"]);
    let options = "--key email --value name --encoding windows-1252";
    assert_eq!(stored(options, &content), ["ada@example.com Ada Müller"]);
    assert_eq!(stored(options, "\u{feff}email,name\na,ü"), ["a ü"]);
    assert_rejected("--key id --encoding shift_jis", b"id,n\n1,\x81\n", &["not Shift_JIS"]);
    assert_rejected("--key id", b"i\0d\0,\0n\0\n\0", &["--encoding"]);
}

#[test]
fn csv_variants_give_the_same_rows() {
    let expected = [r#"1 {"id":"1","note":"a, \"b\""}"#, r#"02 {"id":"02","note":""}"#];
    for content in [
        "id,note\n1,\"a, \"\"b\"\"\"\n02,\n",
        "id,note\r1,\"a, \"\"b\"\"\"\r02,",
        "\"id\",\"note\"\r\n\"1\",\"a, \"\"b\"\"\"\n\"02\",\"\"",
        "id|note\n\n1|a, \"b\"\n   \n|\n02|\n\n",
        "id, \"note\"\n1, \"a, \"\"b\"\"\"\n02, \n",
        "id ,note ,\n1,\"a, \"\"b\"\"\",\n02,,\n",
        "sep=;\nid;note\n1;a, \"b\"\n02;\n",
        "ID;\n\"Best\" notes\nid;note\n1;a, \"b\"\n02;\n",
        "id\tnote\n1\ta, \"b\"\n\u{feff}\"id\"\tnote\n02\t\n",
    ] {
        assert_eq!(stored("--key id", content), expected, "{content:?}");
    }
}

#[test]
fn options_settle_ambiguous_csv() {
    for (content, problem, options, expected) in [
        ("1;a;x", "--columns", "--columns id,n", r#"1 {"id":"1","n":"a","column3":"x"}"#),
        ("1;a,b;x", "--columns", "--columns id,n --value n --delimiter ;", "1 a,b"),
        ("a,b\nid,n\n1,x", "--header-line 2", "--header-line 2", r#"1 {"id":"1","n":"x"}"#),
        ("id,n,n\n1,x,y", "--columns", "--header-line 1 --columns id,n,m --value m", "1 y"),
        ("Sorted by,ID\nn,m,id\nx,y,1", "--header-line", "--header-line 2 --value n", "1 x"),
        ("id,n\nTotal,5", "--keep-totals", "--keep-totals --value n", "Total 5"),
        ("id:n\n1:x", "--delimiter", "--delimiter : --value n", "1 x"),
        ("id\tn\n1\t\"Al\" B", "--no-quotes", "--no-quotes --value n", "1 \"Al\" B"),
        ("id,n\n1,\"x", "--no-quotes", "--no-quotes --value n", "1 \"x"),
        ("[n],id\nx,1", "--format csv", "--format csv --value [n]", "1 x"),
    ] {
        assert_rejected("--key id", content, &[problem]);
        assert_eq!(stored(&format!("--key id {options}"), content), [expected]);
    }
    assert_rejected("--key id --columns id,n", "1;19,90;x", &["--delimiter"]);
    assert_eq!(stored("--key id --value n --delimiter ,", "id, n\n1, x"), ["1  x"]);
}

#[test]
fn invalid_input_is_reported_with_its_line() {
    for (options, content, parts) in [
        ("--key id", "id,n\r\n\r\n1,\"a\r\nb\"\r\n2,x,y\r\n", ["line 5", "3 cells"]),
        ("--key id", "id,n\r1,x\r2", ["line 3", "1 cell,"]),
        ("--key id", "id,n\n1,\"x\n2,y\n3,\"z\"\n", ["line 2", "closing quote"]),
        ("--key id", "id,n\n,kg\n", ["line 2", "empty"]),
        ("--key di", "Title\nid,n\n", ["\"di\"", "line 2 has \"id\", \"n\""]),
        ("--key id --value m", "id,n\n", ["--value", "\"id\", \"n\""]),
        ("--key id --expires-at m", "id,n\n", ["--expires-at", "\"id\", \"n\""]),
        ("--key id", "id,n\n1,x\nn,id\ny,2", ["line 3", "another order"]),
        ("--key id --expires-at ed", "{\"id\":1,\"end\":0}", ["\"ed\"", "no row has it"]),
        ("--key id", "{\"Items\":[],\"NextToken\":\"t\"}", ["further pages", "--max-items"]),
        ("", "coterie_key,n\n1,123", ["line 2", "cut off"]),
        ("", "coterie_key,coterie_absent\n1,n\n", ["line 2", "JSON array"]),
        ("--key pk,sk", "pk,sk\n1,2\n", ["no CSV header", "template"]),
        ("--key pk,sk", "{\"pk\":1,\"sk\":2}\n", ["line 1", "template"]),
        ("", "coterie_key,coterie_type\n1,list\n", ["line 2", "coterie_type"]),
        ("--key id", "Id,ID\n1,2", ["\"Id\"", "\"ID\""]),
        ("--key id", "PK\x03\x04", ["workbook", "CSV"]),
        ("", "id,n\n1,x\n", ["line 1", "--key"]),
        ("", "{\"id\":1}\n", ["line 1", "--key"]),
    ] {
        assert_rejected(options, content, &parts);
    }
}

#[test]
fn empty_input_has_no_rows() {
    for content in ["", "\n", "id,n\n", "[]", r#"{"Items":[],"Count":0}"#] {
        assert_eq!(read("--key id", content), Ok(Vec::new()), "{content}");
        assert_eq!(read("--key id", gzip(content.as_bytes())), Ok(Vec::new()), "{content}");
    }
}

#[test]
fn repeated_key_is_reported_even_after_resuming() {
    let content = sample("users-duplicate.csv");
    let parts = ["file 1: line 6", "\"ada@example.com\"", "--allow-duplicates"];
    assert_rejected("--key email", &content, &parts);
    assert_rejected("--key email --from-line 6", &content, &parts);
    let rows = stored("--key email --value name --allow-duplicates", &content);
    assert_eq!(rows[3], "ada@example.com Ada Again");
    let across = read_files(KeyspaceKind::Lww, "--key id", &[b"id\n1\n2", b"\n{\"id\":2}"]);
    assert!(across.unwrap_err().starts_with("file 2: line 2: an earlier row"));
}

#[test]
fn json_documents_are_stored_as_written() {
    let lines = String::from_utf8(sample("films.jsonl")).unwrap();
    let expected: Vec<String> =
        lines.lines().zip(7..).map(|(line, id)| format!("film:{id} {line}")).collect();
    let array = String::from_utf8(sample("films.json")).unwrap();
    let indented = array.replace(',', " ,\r\n  ").replace(':', ": ");
    for content in [&lines, &array, &array.replace('\n', ""), &indented] {
        assert_eq!(stored("--key film:{id}", content), expected, "{content}");
    }
    let tricky = r#"{"id":"a\"}", "n": [ "\\", "] é [" ]}"#;
    assert_eq!(stored("--key id", tricky), [r#"a"} {"id":"a\"}","n":["\\","] é ["]}"#]);
}

#[test]
fn invalid_json_is_reported_with_its_line() {
    for (content, parts) in [
        ("{\"id\":1}\n{\"id\":2,\"n\":NaN}", ["line 2", "NaN"]),
        ("{\"id\":1}\n{\"id\":2,\"n\":[1 2]}", ["line 2", "invalid JSON"]),
        ("{\"id\":1}\n// note", ["line 2", "// note"]),
        ("[\n{\"id\":1},\n]", ["line 3", "trailing comma"]),
        ("[\n{\"id\":1},\n{\"id\":2}", ["line 3", "incomplete"]),
        ("{\"id\":null}", ["line 1", "empty"]),
        ("{\"id\":[1]}", ["line 1", "text or a number"]),
        ("{\"name\":1}", ["--key needs \"id\"", "\"name\""]),
        ("{\"Items\":[{\"id\":1}],\"id\":2}", ["line 1", "--format json"]),
        ("{\"Items\":[],\"id\":2}", ["line 1", "--format json"]),
        ("{\"Item\":{\"id\":{\"N\":\"1}\"}}}", ["attribute \"id\"", "type \"N\""]),
    ] {
        assert_rejected("--key id", content, &parts);
    }
    let order = r#"{"Items":[{"id":1}],"id":2}"#;
    assert_eq!(stored("--key id --format json", order), [format!("2 {order}")]);
    let compressed = gzip(b"{\"id\":1}\n");
    assert_rejected("--key id", &compressed[..compressed.len() - 4], &["cannot read"]);
}

#[test]
fn dynamodb_items_lose_only_their_type_descriptors() {
    let options = "--key {pk}/{sk} --expires-at ttl";
    let expected = [
        concat!(
            r#"cart#1/2030-01-01 {"pk":"cart#1","sk":"2030-01-01","total":19.90,"#,
            r#""count":12345678901234567890123,"tags":["gift","sale"],"lines":["tea","jam","tea"],"#,
            r#""paid":true,"coupon":null,"blob":"/wA=","ttl":2000000000}"#
        ),
        r#"cart#2/2020-01-01 {"pk":"cart#2","sk":"2020-01-01","total":5,"ttl":1577836800}"#,
        r#"cart#3/2030-01-02 {"pk":"cart#3","sk":"2030-01-02","address":{"city":"Oslo"}}"#,
    ];
    let expiries =
        [RowExpiry::At(2_000_000_000_000), RowExpiry::At(1_577_836_800_000), RowExpiry::Default];
    for content in [sample("carts-export.json.gz"), sample("carts-scan.json")] {
        assert_eq!(stored(options, &content), expected);
        let rows = read_files(KeyspaceKind::Record, options, &[&content]).unwrap();
        assert_eq!(rows.iter().map(|row| row.expiry).collect::<Vec<_>>(), expiries);
        let Content::Fields(fields) = &rows[0].content else { panic!("{rows:?}") };
        for (name, value) in [
            ("total", &b"19.90"[..]),
            ("blob", b"\xff\0"),
            ("coupon", b"null"),
            ("lines", br#"["tea","jam","tea"]"#),
            ("pk", b"cart#1"),
        ] {
            assert_eq!(fields[name], Field::Value(value.into()), "{name}");
        }
    }
    let pages = r#"{"Count":1,"Items":[{"id":{"NS":["1.0"]},"k":{"S":"a"}}],"NextToken":"t"}
                   {"Items":[{"id":{"BS":["/w=="]},"k":{"N":"2"}}]}"#;
    assert_eq!(stored("--key k --value id", pages), ["a [1.0]", r#"2 ["/w=="]"#]);
}

#[test]
fn fields_need_a_keyspace_that_has_them() {
    let content: &[&[u8]] = &[b"id,n\n1,x"];
    let is_fields = |kind, options| {
        read_files(kind, options, content).map(|rows| matches!(rows[0].content, Content::Fields(_)))
    };
    assert_eq!(is_fields(KeyspaceKind::Record, "--key id"), Ok(true));
    assert_eq!(is_fields(KeyspaceKind::Strong, "--key id"), Ok(false));
    assert_eq!(is_fields(KeyspaceKind::Strong, "--key id --fields"), Ok(true));
    assert!(is_fields(KeyspaceKind::Lww, "--key id --fields").is_err());
}

#[test]
fn templates_can_contain_hash_tags() {
    for (template, key) in [
        ("user:{id}", "user:7"),
        ("cart:{{id}}:{N}", "cart:{7}:x"),
        ("{user:{id}}:cart", "{user:7}:cart"),
        (r"\{users\}\{id}\}", "invalid"),
        (r"\{users\}:{id}", "{users}:7"),
        (r"a\b{id}", r"a\b7"),
        ("{{{id}}}", "invalid"),
        ("{id", "invalid"),
        ("{}", "invalid"),
    ] {
        let rows = read(&format!("--key {template}"), "id,n\n7,x");
        assert_eq!(rows.map_or("invalid".to_owned(), |rows| rows[0].key.to_string()), key);
    }
}

#[test]
fn expiry_times_are_exact_or_rejected() {
    let at = |unix_ms| Ok(RowExpiry::At(unix_ms));
    for (cell, format, expected) in [
        ("", "seconds", Ok(RowExpiry::Default)),
        ("0", "seconds", Ok(RowExpiry::Default)),
        ("1893456000.123", "seconds", at(1_893_456_000_123)),
        ("1893456000123.0", "milliseconds", at(1_893_456_000_123)),
        ("2030-01-01T00:00:00.123Z", "seconds", at(1_893_456_000_123)),
        ("2030-01-01 02:00:00+02", "seconds", at(1_893_456_000_000)),
        ("2030-01-01T05:30:00+05:30", "utc", at(1_893_456_000_000)),
        ("2030-01-01", "utc", at(1_893_456_000_000)),
        ("2030-01-01 00:00:00", "seconds", Err("--expiry-format utc")),
        ("1893456000000", "seconds", Err("--expiry-format milliseconds")),
        ("1893456000", "milliseconds", Err("--expiry-format seconds")),
        ("NULL", "seconds", Ok(RowExpiry::Default)),
        ("1.893456001E+9", "seconds", at(1_893_456_001_000)),
        ("1.89346E+12", "milliseconds", Err("rounded")),
        ("3600", "seconds", Err("not a Unix time")),
        ("NaN", "seconds", Err("not a Unix time")),
        ("01-02-30", "utc", Err("neither")),
    ] {
        let options = format!("--key id --expires-at end --expiry-format {format}");
        let found = read(&options, format!("id,end\n1,{cell}")).map(|rows| rows[0].expiry);
        match (found, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{cell}"),
            (Err(message), Err(part)) => assert!(message.contains(part), "{cell}: {message}"),
            (found, _) => panic!("{cell}: {found:?}"),
        }
    }
}

#[test]
fn import_can_resume_at_and_after_every_row() {
    let documents: &[&[u8]] = &[
        b"Title\r\nid,n\r\n1,\"a\r\nb\"\r\n\r\n2,c",
        br#"[{"id":3},{"id":4},{"id":5}]"#,
        b"",
        b"{\"id\":6,\n\"n\":1} {\"id\":7}\n{\"id\":8}\n",
        b"{\"Items\":[\n{\"id\":{\"N\":\"9\"}},{\"id\":{\"N\":\"10\"}}\n]}",
    ];
    let exports: &[&[u8]] = &[
        b"\n{\"key\":\"1\",\"value\":\"\"}",
        b"coterie_key,n\n2,x\n",
        b"{\"key\":\"3\",\"value\":\"\"}\n{\"key\":\"4\",\"value\":\"\"}\n",
    ];
    for (options, files, count) in [("--key id", documents, 10), ("", exports, 4)] {
        let read_from = |line: u64| {
            read_files(KeyspaceKind::Lww, &format!("{options} --from-line {line}"), files).unwrap()
        };
        let rows = read_from(1);
        assert_eq!(rows.len(), count);
        for (index, row) in rows.iter().enumerate() {
            assert_eq!(read_from(row.line), rows[index..]);
            assert_eq!(read_from(row.line + 1), rows[index + 1..]);
        }
    }
}

#[test]
fn invalid_line_can_be_skipped() {
    for content in [
        &b"id,n\n1,\xff,\"a\"b\n2,x"[..],
        b"\n{\"id\":1,\"n\":\"cut\n{\"id\":2,\"n\":\"x\"}",
        b"\n{\"id\":1\n{\"id\":2,\"n\":\"x\"}",
    ] {
        assert_rejected("--key id", content, &["line 2"]);
        assert_eq!(stored("--key id --value n --from-line 3", content), ["2 x"]);
    }
}

#[test]
fn skipping_an_invalid_line_never_drops_the_rows_that_it_swallowed() {
    for content in [
        "id,n\n1,\"x\n2,y\n3,\"z\"\n4,w",
        "\n{\"id\":1,\"n\":\n{\"id\":2}\n\n{\"id\":4,\"n\":\"w\"}",
    ] {
        assert_rejected("--key id --from-line 3", content, &["line 2", "--from-line 5"]);
        assert_eq!(stored("--key id --value n --from-line 5", content), ["4 w"]);
    }
}

#[test]
fn endless_row_is_rejected() {
    let endless =
        |start: &'static [u8], byte| Input::new(Box::new(start.chain(io::repeat(byte))), None);
    let dialect = Dialect { delimiter: b',', has_quotes: true, has_space: false };
    assert!(CsvReader::new(endless(b"\"", b'x'), dialect).advance().is_err());
    assert!(CsvReader::new(endless(b"", b','), dialect).advance().is_err());
    assert!(JsonReader::new(endless(b"{\"", b'x'), ItemDetection::ByShape).advance().is_err());
}

#[test]
fn rows_do_not_depend_on_how_the_input_is_buffered() {
    /// Returns one byte for each read.
    struct Trickle(&'static [u8]);

    impl Read for Trickle {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    let input = Input::new(Box::new(Trickle(b"\"a\"\"\",\"\"\r\n\"b\"c,d\r\n")), None);
    let mut csv =
        CsvReader::new(input, Dialect { delimiter: b',', has_quotes: true, has_space: false });
    assert!(csv.advance().unwrap());
    assert_eq!(csv.cells().unwrap(), ["a\"", ""]);
    assert!(csv.advance().unwrap() && csv.line() == 2 && csv.cells().is_err());
    assert!(!csv.advance().unwrap());

    let input = Input::new(Box::new(Trickle(br#"{"Items":[{"a":{"S":"\"}"}}]}"#)), None);
    let mut json = JsonReader::new(input, ItemDetection::ByShape);
    assert!(json.advance().unwrap());
    assert_eq!(json.document().unwrap().members[0].cell.text().unwrap(), "\"}");
    assert!(!json.advance().unwrap());
}

#[test]
fn apostrophes_are_removed_only_from_exports() {
    for (cell, escaped) in [
        ("=1", "'=1"),
        (" @a", "' @a"),
        ("-1+1", "'-1+1"),
        ("'=1", "''=1"),
        ("a;=1;b\r\n\"+2", "a;'=1;b\r\n'\"+2"),
        ("-1.5", "-1.5"),
        ("'a", "'a"),
    ] {
        assert_eq!(escape_cell(cell), escaped);
        assert_eq!(unescape_cell(escaped), cell);
    }
    assert_eq!(read("", "coterie_key,n\n1,x\n").unwrap()[0].expiry, RowExpiry::Never);
    assert_eq!(stored("--key id --value n", "id,n\n1,'=1"), ["1 '=1"]);
    assert_eq!(stored("", "coterie_key,n\n'+1,'=1\n"), [r#"+1 {"n":"=1"}"#]);
}
