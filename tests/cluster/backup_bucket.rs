//! Backups to a storage service that fails while they run.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use coterie_test_support::harness::Cluster;
use parking_lot::Mutex;

use crate::backups::{run_expecting_failure, run_expecting_success};

const OK: &str = "200 OK";

/// The S3 client does not retry this status, so the test need not wait for its backoff.
const FAILED: &str = "400 Bad Request";

/// An object that the server can list but not read.
const UNREADABLE_OBJECT: &str = "unreadable/begun.json";

/// The state of a minimal S3 server with one bucket, named `bucket`.
#[derive(Default)]
struct FakeBucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// Whether uploads fail, except for the file with which a backup starts.
    is_failing: bool,
    failed_uploads: usize,
}

impl FakeBucket {
    /// Returns the status and the body of the response to a request.
    fn respond(&mut self, method: &str, path: &str, body: Vec<u8>) -> (&'static str, Vec<u8>) {
        let Some(name) = path.strip_prefix("/bucket/") else { return (OK, self.listing()) };
        if name == UNREADABLE_OBJECT {
            return (FAILED, Vec::new());
        }
        if method == "GET" {
            return (OK, self.objects.get(name).cloned().unwrap_or_default());
        }
        if self.is_failing && !name.ends_with("/begun.json") {
            self.failed_uploads += 1;
            return (FAILED, Vec::new());
        }
        self.objects.insert(name.to_owned(), body);
        (OK, Vec::new())
    }

    fn listing(&self) -> Vec<u8> {
        let entries = self.objects.iter().map(|(name, bytes)| {
            format!(
                "<Contents><Key>{name}</Key><Size>{}</Size>\
                 <LastModified>2026-03-02T09:00:00Z</LastModified></Contents>",
                bytes.len()
            )
        });
        format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries)).into_bytes()
    }
}

fn serve_request(bucket: &Mutex<FakeBucket>, mut stream: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let mut words = head.split(' ');
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let (status, response) = bucket.lock().respond(method, path, body);
    write!(
        stream,
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\netag: \"1\"\r\n\
         last-modified: Mon, 02 Mar 2026 09:00:00 GMT\r\nconnection: close\r\n\r\n",
        response.len()
    )?;
    stream.write_all(&response)
}

/// Serves the bucket until the test process exits.
#[allow(
    clippy::disallowed_methods,
    reason = "the thread blocks in `accept`, so it cannot be joined"
)]
fn start_server(bucket: Arc<Mutex<FakeBucket>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _client_may_disconnect = serve_request(&bucket, &stream);
        }
    });
    address
}

/// Regression test: each task was attempted three times on every owner, and each attempt waited
/// for all retries of the S3 client.
#[test]
fn failure_of_the_service_ends_a_backup_which_can_be_resumed_as_the_error_says() {
    let bucket = Arc::new(Mutex::new(FakeBucket { is_failing: true, ..FakeBucket::default() }));
    let endpoint = format!("http://{}", start_server(Arc::clone(&bucket)));
    let environment = [
        ("AWS_ENDPOINT_URL_S3", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let mut cluster = Cluster::prepare(1, &["--partitions=1"]);
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned()));
    cluster.nodes[0].spec.environment.extend(environment);
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    run_expecting_success(node, "put k v");

    let create = "backup create s3://bucket --name a -k default";
    run_expecting_failure(node, create, &format!("resume the backup with `coterie {create}`"));
    assert_eq!(bucket.lock().failed_uploads, 2, "the partition is attempted twice");

    bucket.lock().is_failing = false;
    run_expecting_success(node, create);

    // A failure for one object does not make the other backups unusable.
    bucket.lock().objects.insert(UNREADABLE_OBJECT.to_owned(), b"{}".to_vec());
    run_expecting_success(node, "backup verify s3://bucket --name a");
}
