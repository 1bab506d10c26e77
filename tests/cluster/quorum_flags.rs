//! Tuning N, R and W with flags.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::thread;

use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::signals::send_signal;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, run_to_completion, wait_until,
};
use coterie_test_support::ports::free_address;

/// Runs a command that must succeed, and returns its stdout followed by its stderr.
fn run(node: &NodeProcess, line: &str) -> String {
    let (code, out, err) = run_coterie_cli(node, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{line}: {err}");
    out + &err
}

#[test]
fn every_command_spells_the_flags_alike() {
    let flags = ["-n, --replication-factor <N>", "-r, --read-quorum <R>", "-w, --write-quorum <W>"];
    let cases: [(&[&str], &[&str]); 4] = [
        (&["serve", "dev", "keyspace create", "keyspace alter", "bench"], &flags),
        (&["get", "scan", "export"], &[flags[1]]),
        (&["put", "delete", "expire", "update", "increment", "write-batch"], &[flags[2]]),
        (&["delete-range", "import"], &[flags[2]]),
    ];
    for (commands, flags) in cases {
        for command in commands {
            let (_, help, _) =
                run_to_completion(coterie_command().args(command.split(' ')).arg("--help"), b"");
            assert!(flags.iter().all(|flag| help.contains(flag)), "{command}: {help}");
        }
    }
}

#[test]
fn flags_set_the_quorums_and_config_shows_those_in_effect() {
    let cluster = Cluster::start_with(3, &["--partitions=8", "-w3"]);
    for (line, expected) in [
        ("put k v", "(3 required)"),
        ("put k v --write-quorum 1", "(1 required)"),
        ("get k --read-quorum 3 -o json", "\"required\": 3"),
        ("keyspace create cache -r 1 -w 1", "reads may miss the latest acknowledged write"),
        ("keyspace alter default --write-quorum 2 --read-level all", "R=all W=2"),
        ("config show write-quorum", "2 (started with 3)"),
        ("config show read-quorum", "all (started with 2)"),
        ("status -o json", "\"read_default\": \"all\""),
        ("bench -n 2 -r 1 -w 2 --keys 5 --operations 5 --warmup 0s -c 1", "errors: 0"),
    ] {
        let output = run(&cluster.nodes[0], line);
        assert!(output.contains(expected), "{line}: {output}");
    }
}

/// Runs `coterie dev` with one node until it is ready, and returns its line about the keyspace.
fn run_dev(directory: &Path, port: u16, flags: &str) -> String {
    let mut command = coterie_command();
    command.current_dir(directory).args(["dev", "--nodes=1", &format!("--base-port={port}")]);
    let mut dev = command.args(flags.split(' ')).stdout(Stdio::piped()).spawn().expect("starts");
    let lines = BufReader::new(dev.stdout.as_mut().expect("piped")).lines();
    let line = lines.map_while(Result::ok).find(|line| line.starts_with("Keyspace"));
    send_signal(dev.id(), "TERM");
    dev.wait().expect("exits");
    line.expect("the banner describes the keyspace")
}

#[test]
fn resumed_dev_cluster_applies_its_flags() {
    let directory = tempfile::tempdir().expect("a directory");
    // The peer port follows the client port.
    let port = loop {
        let peer_port = free_address().port();
        if free_address().port() == peer_port - 1 {
            break peer_port - 1;
        }
    };
    for (flags, expected) in [
        ("--read-quorum 1 -- --partitions 8", "N=3 R=1 W=2"),
        ("-- --write-quorum 3", "N=3 R=1 W=3"),
        ("--replication-factor 5", "N=5 R=3 W=3"),
    ] {
        let line = run_dev(directory.path(), port, flags);
        assert!(line.ends_with(expected), "{flags}: {line}");
    }
}

#[test]
fn bench_reports_no_errors_while_a_quorum_survives() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=20s"]);
    let mut bench = coterie_command();
    bench.args("bench -k default --keys 1000 --rate 50 --duration 5s --warmup 0s -c 6".split(' '));
    bench.args(cluster.nodes.iter().map(|node| format!("--node={}", node.spec.client_address)));
    let (_, out, err) = thread::scope(|scope| {
        let bench = scope.spawn(move || run_to_completion(&mut bench, b""));
        wait_until("the benchmark writes", WAIT_TIMEOUT, || {
            match run(&cluster.nodes[1], "scan --count").trim() {
                "0" => Err("no keys"),
                _ => Ok(()),
            }
        });
        cluster.nodes[0].kill();
        bench.join().expect("no panic")
    });
    assert!(out.contains("errors: 0") && !out.contains("miss"), "{out} {err}");
}

#[test]
fn bulk_commands_send_their_write_quorum() {
    let cluster = Cluster::start_with(1, &["--partitions=2"]);
    let address = cluster.nodes[0].spec.client_address.to_string();
    let row = concat!(r#"{"key":"k","value":"v"}"#, "\n");
    for (line, input) in [("import", row), ("delete-range --all", "")] {
        for (quorum, succeeds) in [("9", false), ("1", true)] {
            let mut command = coterie_command();
            command.args(line.split(' ')).args(["--node", &address, "-w", quorum]);
            let (code, _, error) = run_to_completion(&mut command, input.as_bytes());
            assert_eq!(code == 0, succeeds, "{line} -w {quorum}: {error}");
        }
    }
}
