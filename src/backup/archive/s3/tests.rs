use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::backup::archive::tests::check_place;
use crate::tls;
use crate::tls::tests::Authority;

/// The treatment of one connection.
#[derive(Clone, Copy)]
enum Step<'a> {
    /// By this status and body.
    Answer(&'a str, &'a str),
    Close,
    /// Takes everything, and says nothing.
    Hang,
    /// Closes in the middle of a request.
    Break,
    /// Has another server answer.
    Pass(&'a str),
}

impl Step<'_> {
    /// Returns the head of the request, if it reads one.
    fn serve(self, mut stream: &TcpStream) -> io::Result<String> {
        match self {
            Step::Answer(status, body) => return answer(stream, status, body),
            Step::Close => {}
            Step::Hang => _ = io::copy(&mut stream, &mut io::sink())?,
            Step::Break => _ = io::copy(&mut stream.take(100_000), &mut io::sink())?,
            Step::Pass(to) => {
                let server = TcpStream::connect(to)?;
                thread::scope(|scope| {
                    scope.spawn(|| relay(stream, &server));
                    relay(&server, stream);
                });
            }
        }
        Ok(String::new())
    }
}

fn answer(stream: impl Read + Write, status: &str, body: &str) -> io::Result<String> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head)? > "\r\n".len() {}
    let length = body.len();
    let fields = format!("content-length: {length}\r\nconnection: close\r\n");
    write!(stream.get_mut(), "HTTP/1.1 {status}\r\n{fields}\r\n{body}")?;
    let _until_it_is_closed = io::copy(&mut stream, &mut io::sink());
    Ok(head)
}

fn relay(mut from: &TcpStream, mut to: &TcpStream) {
    let _until_it_is_closed = io::copy(&mut from, &mut to);
    let _unless_it_is_closed = to.shutdown(Shutdown::Write);
}

fn variables(set: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
    move |name: &str| set.iter().find(|(it, _)| *it == name).map(|(_, value)| (*value).to_owned())
}

/// Has a place call a server that takes one step for each connection. Returns the outcome, and the
/// heads of the requests.
fn through<T>(
    steps: &[Step<'_>],
    path: &str,
    variable: impl Fn(&str) -> Option<String>,
    call: impl FnOnce(&S3) -> T,
) -> (T, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    let endpoint = Some(format!("http://{address}"));
    let variable =
        |name: &str| if name == "AWS_ENDPOINT_URL_S3" { endpoint.clone() } else { variable(name) };
    let mut place = S3::open(path, variable).expect("a place");
    place.agent = agent(TlsConfig::default(), Duration::from_secs(3));
    let serve = |step: &Step<'_>| {
        let (stream, _) = listener.accept().expect("a connection");
        step.serve(&stream).unwrap_or_default()
    };
    thread::scope(|scope| {
        let server = scope.spawn(|| steps.iter().map(serve).collect());
        let outcome = call(&place);
        drop(place);
        // Ends the steps that were not needed, too: their heads are empty.
        steps.iter().for_each(|_| drop(TcpStream::connect(address)));
        (outcome, server.join().expect("no panic"))
    })
}

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hidden")];

#[test]
fn a_request_is_tried_again_while_that_may_help() {
    let error = |code| format!("<Error><Code>{code}</Code><Message>No.</Message></Error>");
    let [denied, no_key, no_bucket] = ["AccessDenied", "NoSuchKey", "NoSuchBucket"].map(error);
    let busy = Step::Answer("503 Slow Down", "");
    let cases: [(&[Step<'_>], &str); 4] = [
        (
            &[busy, Step::Close, Step::Answer("429 Wait", ""), Step::Answer("200 OK", "rows")],
            "rows",
        ),
        (
            &[Step::Answer("403 Forbidden", &denied)],
            "s3://backups/prod: cannot read \"a\": 403 Forbidden: AccessDenied: No.",
        ),
        (&[Step::Answer("404 Not Found", &no_key)], "s3://backups/prod has no a"),
        (
            &[Step::Answer("404 Not Found", &no_bucket)],
            "s3://backups/prod: cannot read \"a\": 404 Not Found: NoSuchBucket: No.",
        ),
    ];
    for (steps, expected) in cases {
        let (outcome, heads) =
            through(steps, "backups/prod/", variables(&KEYS), |place| place.get("a"));
        let text = outcome.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (Ok(said) | Err(said)) = text.map_err(|error| error.to_string());
        assert_eq!(said, expected);
        let last = heads.last().expect("a request");
        assert!(last.starts_with("GET /backups/prod/a?X-Amz-Algorithm="), "{heads:?}");
    }
}

#[test]
fn a_listing_goes_on_until_its_last_page() {
    let page = |keys: &[&str], rest: &str| {
        let keys = keys.iter().map(|key| format!("<Contents><Key>{key}</Key></Contents>"));
        let keys: String = keys.collect();
        let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
        format!("<ListBucketResult xmlns=\"{namespace}\">{keys}{rest}</ListBucketResult>")
    };
    let rest = "<IsTruncated>true</IsTruncated>\
                <NextContinuationToken>1&amp;2</NextContinuationToken>";
    let first = page(&["prod/", "prod/a/x", "prod/b/x", "prod/b/Notes.txt"], rest);
    let last = page(&["prod/b-2/x"], "<IsTruncated>false</IsTruncated>");
    let steps = [Step::Answer("200 OK", &first), Step::Answer("200 OK", &last)];
    let (names, heads) = through(&steps, "backups/prod", variables(&KEYS), |place| place.list("b"));
    assert_eq!(names.expect("listed"), ["b-2/x", "b/x"]);
    assert!(heads[0].contains("&prefix=prod%2F&"), "{heads:?}");
    assert!(heads[1].contains("&continuation-token=1%262&"), "{heads:?}");
}

#[test]
fn variables_win_over_profiles() {
    let home = tempfile::tempdir().expect("a folder");
    let folder = home.path().join(".aws");
    fs::create_dir(&folder).expect("made");
    let credentials = "[default]\naws_access_key_id = A\naws_secret_access_key = a\n\
                       [other]\naws_access_key_id=B\naws_secret_access_key=b=\n";
    let config = "# mine\n[default]\nregion = here\n[profile other]\ns3 =\n  region = nested\n\
                  endpoint_url = http://s3.lan\n";
    fs::write(folder.join("credentials"), credentials).expect("written");
    fs::write(folder.join("config"), config).expect("written");
    let other = ("AWS_PROFILE", "other");
    let cases: [(&[(&str, &str)], &str); 5] = [
        (&[], "A a here -"),
        (&[other], "B b= us-east-1 http://s3.lan"),
        (&[other, KEYS[0], KEYS[1], ("AWS_REGION", "there")], "id hidden there http://s3.lan"),
        (&[KEYS[0], ("AWS_ENDPOINT_URL", "http://any")], "A a here http://any"),
        (&[("AWS_PROFILE", "none")], "into the profile \"none\" of ~/.aws/credentials"),
    ];
    for (set, expected) in cases {
        let home = home.path().display().to_string();
        let set = [set, &[("HOME", home.as_str())]].concat();
        let (Ok(said) | Err(said)) = Settings::load(variables(&set)).map(|it| {
            let keys = it.credentials;
            let endpoint = it.endpoint.unwrap_or("-".to_owned());
            format!("{} {} {} {endpoint}", keys.key(), keys.secret(), it.location)
        });
        assert!(said.ends_with(expected), "{set:?}: {said}");
    }
}

#[test]
fn a_server_is_known_by_the_authorities_in_a_file() {
    let ours = Authority::new();
    let theirs = Authority::new();
    let own = ours.sign("127.0.0.1");
    let chain = tls::certificates(&own.cert.expect("a file")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(own.key.expect("a file")).expect("a key");
    let config = ServerConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let config = Arc::new(config.expect("a key that fits"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    for (ca, is_known) in [(own.ca, true), (theirs.sign("other").ca, false)] {
        let tls = trust(ca.map(|path| path.display().to_string()), "").expect("an authority");
        thread::scope(|scope| {
            scope.spawn(|| {
                let (stream, _) = listener.accept().expect("a connection");
                let tls = ServerConnection::new(Arc::clone(&config)).expect("sound");
                answer(StreamOwned::new(tls, stream), "200 OK", "")
            });
            let answered = agent(tls, SILENCE_MAX).get(format!("https://{address}/")).call();
            assert_eq!(answered.is_ok(), is_known, "{answered:?}");
        });
    }
}

#[test]
#[ignore = "needs an S3 server: COTERIE_TEST_S3=s3://BUCKET/PREFIX, AWS_ENDPOINT_URL_S3, keys"]
fn an_s3_server_keeps_objects_though_the_network_fails() {
    let variable = |name: &str| std::env::var(name).ok();
    let destination = variable("COTERIE_TEST_S3").expect("COTERIE_TEST_S3 is set");
    let place = crate::backup::archive::open(&destination).expect("a place");
    check_place(&*place);

    let endpoint = variable("AWS_ENDPOINT_URL_S3").expect("AWS_ENDPOINT_URL_S3 is set");
    let server = endpoint.strip_prefix("http://").expect("a server that speaks in clear");
    let steps = [Step::Close, Step::Hang, Step::Break, Step::Pass(server)];
    let path = destination.strip_prefix("s3://").expect("a bucket");
    let bytes: Vec<u8> = (0..8_u32 << 20).map(|at| (at % 251) as u8).collect();
    let (stored, _) = through(&steps, path, variable, |place| place.put("b/rows", &bytes));
    stored.expect("stored at the fourth try");
    assert!(place.get("b/rows").expect("there") == bytes, "it is not what was sent");
    place.delete("b/rows").expect("deleted");
}
