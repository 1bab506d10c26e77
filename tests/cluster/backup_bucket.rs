//! Backups to a storage service that fails while they run.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use coterie_test_support::harness::Cluster;
use parking_lot::Mutex;

use crate::backups::{run_expecting_failure, run_expecting_success};

/// The S3 client does not retry this status, so the test need not wait for its backoff.
pub(crate) const FAILED: ErrorResponse =
    ErrorResponse { status: "400 Bad Request", code: "Failed" };

pub(crate) const ARCHIVED: ErrorResponse =
    ErrorResponse { status: "403 Forbidden", code: "InvalidObjectState" };

const NOT_FOUND: ErrorResponse = ErrorResponse { status: "404 Not Found", code: "NoSuchKey" };

#[derive(Clone, Copy)]
pub(crate) struct ErrorResponse {
    status: &'static str,
    code: &'static str,
}

/// The state of a minimal S3 server with one bucket, named `bucket`.
#[derive(Default)]
pub(crate) struct FakeBucket {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// Reading an object whose name starts with one of these prefixes fails.
    pub(crate) unreadable: Vec<(String, ErrorResponse)>,
    /// The names of the objects that were read, in order.
    pub(crate) reads: Vec<String>,
    /// Whether uploads fail, except for the file with which a backup starts.
    is_failing: bool,
    failed_uploads: usize,
}

impl FakeBucket {
    /// Returns the body of the response to a request.
    fn respond(
        &mut self,
        method: &str,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, ErrorResponse> {
        let Some(name) = path.strip_prefix("/bucket/") else { return Ok(self.listing()) };
        match method {
            "GET" => {
                self.reads.push(name.to_owned());
                match self.unreadable.iter().find(|(prefix, _)| name.starts_with(prefix)) {
                    Some((_, error)) => return Err(*error),
                    None => return self.objects.get(name).cloned().ok_or(NOT_FOUND),
                }
            }
            "DELETE" => drop(self.objects.remove(name)),
            _ if self.is_failing && !name.ends_with("/begun.json") => {
                self.failed_uploads += 1;
                return Err(FAILED);
            }
            _ => drop(self.objects.insert(name.to_owned(), body)),
        }
        Ok(Vec::new())
    }

    fn listing(&self) -> Vec<u8> {
        let entries = self.objects.iter().map(|(name, bytes)| {
            format!(
                "<Contents><Key>{name}</Key><Size>{}</Size><ETag>{}</ETag>\
                 <LastModified>2026-03-02T09:00:00Z</LastModified></Contents>",
                bytes.len(),
                BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes)
            )
        });
        format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries)).into_bytes()
    }
}

fn serve_request(bucket: &Mutex<FakeBucket>, mut stream: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let header = |prefix: &str| head.lines().find_map(|line| line.strip_prefix(prefix));
    let mut body =
        vec![0; header("content-length: ").map_or(0, |it| it.parse().expect("a length"))];
    reader.read_exact(&mut body)?;
    let mut words = head.split(' ');
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let range = header("range: bytes=").and_then(|range| range.split_once('-'));
    let (status, response) = match (bucket.lock().respond(method, path, body), range) {
        (Err(ErrorResponse { status, code }), _) => {
            (status.to_owned(), format!("<Error><Code>{code}</Code></Error>").into_bytes())
        }
        (Ok(bytes), None) => ("200 OK".to_owned(), bytes),
        (Ok(bytes), Some((first, last))) => {
            let [first, last] = [first, last].map(|it| it.parse::<usize>().expect("an offset"));
            let field = format!("content-range: bytes {first}-{last}/{}", bytes.len());
            (format!("206 Partial Content\r\n{field}"), bytes[first..=last].to_vec())
        }
    };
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

/// Starts a server for `bucket`, and a cluster of one node that uses it with an access key.
pub(crate) fn start_node_with_bucket(bucket: &Arc<Mutex<FakeBucket>>) -> Cluster {
    let endpoint = format!("http://{}", start_server(Arc::clone(bucket)));
    let environment = [
        ("AWS_ENDPOINT_URL_S3", endpoint.as_str()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let mut cluster = Cluster::prepare(1, &["--partitions=1"]);
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned()));
    cluster.nodes[0].spec.environment.extend(environment);
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    cluster
}

/// Regression test: each task was attempted three times on every owner, and each attempt waited
/// for all retries of the S3 client.
#[test]
fn failure_of_the_service_ends_a_backup_which_can_be_resumed_as_the_error_says() {
    let bucket = Arc::new(Mutex::new(FakeBucket { is_failing: true, ..FakeBucket::default() }));
    let cluster = start_node_with_bucket(&bucket);
    let node = &cluster.nodes[0];
    run_expecting_success(node, "put k v");

    let create = "backup create s3://bucket --name a -k default";
    run_expecting_failure(node, create, &format!("resume the backup with `coterie {create}`"));
    assert_eq!(bucket.lock().failed_uploads, 2, "the partition is attempted twice");

    bucket.lock().is_failing = false;
    run_expecting_success(node, create);

    // A failure for one object does not make the other backups unusable.
    bucket.lock().objects.insert("unreadable/begun.json".to_owned(), b"{}".to_vec());
    bucket.lock().unreadable.push(("unreadable/".to_owned(), FAILED));
    run_expecting_success(node, "backup verify s3://bucket --name a");
}
