use console::strip_ansi_codes;

use super::*;
use crate::overview::tests::{cluster, concluded};

fn plain(page: &str) -> String {
    strip_ansi_codes(page).into_owned()
}

fn outage() -> Overview {
    let mut overview = cluster(5);
    for node in &mut overview.nodes {
        node.reaches.retain(|id| id != "id4" && id != "id5");
        node.warnings = vec!["word ".repeat(40)];
    }
    for node in &mut overview.nodes[3..] {
        let node_id = node.node_id.clone();
        let name = node.name.clone();
        let state = "down".to_owned();
        let down_for_ms = Some(125_000);
        *node = NodeReport { node_id, name, state, down_for_ms, ..NodeReport::default() };
    }
    (overview.partitions_readable, overview.partitions_writable) = (1, 1);
    let shortage = |missing: &[&str], partitions, served| Shortage {
        missing: missing.iter().map(|name| (*name).to_owned()).collect(),
        partitions,
        readable: served,
        writable: served,
    };
    let lacking = shortage(&["n4", "n5"], (0..7).collect(), false);
    overview.shortages = vec![lacking, shortage(&["n4"], vec![7], true)];
    concluded(overview)
}

#[test]
fn a_sound_cluster_says_so_first() {
    let page = plain(&status_page(&concluded(cluster(3)), false));
    let lines: Vec<&str> = page.lines().collect();
    assert_eq!(lines[0], "All is well: all 3 nodes are up");
    assert_eq!(lines[1], "All 8 partitions can be read and written at QUORUM.");
    assert!(!page.contains("id1") && !page.contains("IN PROGRESS"), "{page}");
}

#[test]
fn an_outage_names_its_cause_and_who_is_missing_for_which_partitions() {
    let page = plain(&status_page(&outage(), false));
    assert!(page.starts_with("OUTAGE:  n4 and n5 are down (last seen 2 min ago)\n"), "{page}");
    for line in [
        "At QUORUM 1 of 8 partitions can be read, and 1 can be written.",
        "  7 without n4 and n5: not served (partitions 0, 1, 2, 3, 4, 5, …)",
        "  1 without n4: served by the other replicas (partitions 7)",
    ] {
        assert!(page.lines().any(|it| it == line), "{line:?} is not in\n{page}");
    }
}

#[test]
fn no_line_is_wider_than_a_hundred_columns() {
    let mut overview = outage();
    for node in &mut overview.nodes {
        node.name = format!("coterie-{}", node.name);
        (node.zone, node.standing) = ("eu-west-1a".to_owned(), "leaving".to_owned());
        (node.data_bytes, node.disk_free_bytes, node.keys) = (999 << 30, 999 << 30, 123_456_789);
    }
    overview.history = vec![Load::default(); 150];
    for page in [status_page(&overview, false), top_page(&overview)] {
        assert!(plain(&page).lines().all(|line| line.chars().count() <= WIDTH), "{page}");
    }
}

#[test]
fn long_work_shows_its_bytes_its_rate_and_its_time_left() {
    let mut overview = concluded(cluster(1));
    overview.work = vec![Work {
        kind: "transfer".to_owned(),
        done: 10,
        total: 40,
        unit: "partitions".to_owned(),
        bytes: 3 << 29,
        bytes_per_second: 20 << 20,
        left_ms: Some(230_000),
        ..Work::default()
    }];
    let page = plain(&status_page(&overview, false));
    let line = page.lines().find(|line| line.starts_with("transfer")).expect("a line");
    let words: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(words.join(" "), "transfer 10 of 40 partitions 1.5 GiB 20.0 MiB/s 3 min");
}

#[test]
fn programs_get_no_sentences() {
    fn texts(json: &Value) -> Vec<&str> {
        match json {
            Value::String(text) => vec![text],
            Value::Array(items) => items.iter().flat_map(texts).collect(),
            Value::Object(fields) => fields.values().flat_map(texts).collect(),
            _ => Vec::new(),
        }
    }
    let json = figures(&outage());
    assert_eq!(texts(&json).into_iter().find(|text| text.contains(' ')), None);
    assert_eq!(json["findings"][0], json!({ "kind": "down", "nodes": ["n4", "n5"] }));
    assert_eq!(json["nodes"][4]["down_for_ms"], 125_000);
}

#[test]
fn a_picture_is_cut_to_its_screen_and_charts_scale_to_their_greatest_value() {
    assert_eq!(fitted("abcdef\nghi\njkl\n", (3, 4)), "abc…\nghi\n");
    assert_eq!(plain(&chart(&[0.0, 50.0, 100.0])), "▁▅█");
    assert_eq!(plain(&chart(&[0.0, 0.0])), "▁▁");
}
