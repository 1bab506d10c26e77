use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::backup::archive::tests::assert_object_store_contract;
use crate::tls;
use crate::tls::tests::TestCa;

/// How the fake server handles one connection.
#[derive(Clone, Copy)]
enum ServerBehavior<'a> {
    /// Responds with this status and body.
    Respond(&'a str, &'a str),
    /// Closes the connection without reading the request.
    Close,
    /// Reads the request and never responds.
    Hang,
    /// Closes the connection in the middle of the request.
    CloseMidRequest,
    /// Proxies the connection to another server.
    Proxy(&'a str),
}

impl ServerBehavior<'_> {
    /// Handles one connection according to this behavior. Returns the HTTP request line and headers
    /// for `Respond`, and an empty string for the other behaviors.
    fn serve(self, mut stream: &TcpStream) -> io::Result<String> {
        match self {
            ServerBehavior::Respond(status, body) => {
                return read_request_and_respond(stream, status, body);
            }
            ServerBehavior::Close => {}
            ServerBehavior::Hang => _ = io::copy(&mut stream, &mut io::sink())?,
            ServerBehavior::CloseMidRequest => {
                _ = io::copy(&mut stream.take(100_000), &mut io::sink())?
            }
            ServerBehavior::Proxy(to) => {
                let server = TcpStream::connect(to)?;
                thread::scope(|scope| {
                    scope.spawn(|| relay_bytes_until_closed(stream, &server));
                    relay_bytes_until_closed(&server, stream);
                });
            }
        }
        Ok(String::new())
    }
}

fn read_request_and_respond(
    stream: impl Read + Write,
    status: &str,
    body: &str,
) -> io::Result<String> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head)? > "\r\n".len() {}
    let length = body.len();
    let fields = format!("content-length: {length}\r\nconnection: close\r\n");
    write!(stream.get_mut(), "HTTP/1.1 {status}\r\n{fields}\r\n{body}")?;
    let _copied = io::copy(&mut stream, &mut io::sink());
    Ok(head)
}

fn relay_bytes_until_closed(mut from: &TcpStream, mut to: &TcpStream) {
    let _copied = io::copy(&mut from, &mut to);
    let _best_effort = to.shutdown(Shutdown::Write);
}

fn fake_environment(vars: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
    move |name: &str| {
        vars.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
    }
}

/// Runs `call` against a fake S3 server, which handles its nth connection as the nth entry of
/// `behaviors` specifies. Returns the result of `call`, and the HTTP request line and headers
/// recorded for each connection.
fn with_fake_server<T>(
    behaviors: &[ServerBehavior<'_>],
    path: &str,
    env_var: impl Fn(&str) -> Option<String>,
    call: impl FnOnce(&S3Store) -> T,
) -> (T, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = listener.local_addr().expect("bound");
    let endpoint = Some(format!("http://{address}"));
    let env_var =
        |name: &str| if name == "AWS_ENDPOINT_URL_S3" { endpoint.clone() } else { env_var(name) };
    let mut store = S3Store::open(path, env_var).expect("open the store");
    store.agent = build_http_agent(TlsConfig::default(), Duration::from_secs(3));
    let serve = |behavior: &ServerBehavior<'_>| {
        let (stream, _) = listener.accept().expect("accept a connection");
        behavior.serve(&stream).unwrap_or_default()
    };
    thread::scope(|scope| {
        let server = scope.spawn(|| behaviors.iter().map(serve).collect());
        let outcome = call(&store);
        drop(store);
        // The server thread waits for one connection per behavior. Open dummy connections so that
        // it finishes even if `call` did not use all behaviors. These connections record empty
        // requests.
        behaviors.iter().for_each(|_| drop(TcpStream::connect(address)));
        (outcome, server.join().expect("the server thread does not panic"))
    })
}

const CREDENTIAL_VARIABLES: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hidden")];

#[test]
fn only_transient_errors_are_retried() {
    let error = |code| format!("<Error><Code>{code}</Code><Message>No.</Message></Error>");
    let [denied, no_key, no_bucket] = ["AccessDenied", "NoSuchKey", "NoSuchBucket"].map(error);
    let busy = ServerBehavior::Respond("503 Slow Down", "");
    let cases: [(&[ServerBehavior<'_>], &str); 4] = [
        (
            &[
                busy,
                ServerBehavior::Close,
                ServerBehavior::Respond("429 Wait", ""),
                ServerBehavior::Respond("200 OK", "rows"),
            ],
            "rows",
        ),
        (
            &[ServerBehavior::Respond("403 Forbidden", &denied)],
            "s3://backups/prod: cannot read \"a\": 403 Forbidden: AccessDenied: No.",
        ),
        (&[ServerBehavior::Respond("404 Not Found", &no_key)], "a not found in s3://backups/prod"),
        (
            &[ServerBehavior::Respond("404 Not Found", &no_bucket)],
            "s3://backups/prod: cannot read \"a\": 404 Not Found: NoSuchBucket: No.",
        ),
    ];
    for (behaviors, expected) in cases {
        let (outcome, heads) = with_fake_server(
            behaviors,
            "backups/prod/",
            fake_environment(&CREDENTIAL_VARIABLES),
            |store| store.get("a"),
        );
        let text = outcome.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (Ok(actual) | Err(actual)) = text.map_err(|error| error.to_string());
        assert_eq!(actual, expected);
        let last = heads.last().expect("at least one request");
        assert!(last.starts_with("GET /backups/prod/a?X-Amz-Algorithm="), "{heads:?}");
    }
}

#[test]
fn list_follows_continuation_tokens() {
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
    let behaviors =
        [ServerBehavior::Respond("200 OK", &first), ServerBehavior::Respond("200 OK", &last)];
    let (names, heads) = with_fake_server(
        &behaviors,
        "backups/prod",
        fake_environment(&CREDENTIAL_VARIABLES),
        |store| store.list("b"),
    );
    assert_eq!(names.expect("list objects"), ["b-2/x", "b/x"]);
    assert!(heads[0].contains("&prefix=prod%2F&"), "{heads:?}");
    assert!(heads[1].contains("&continuation-token=1%262&"), "{heads:?}");
}

#[test]
fn environment_variables_override_aws_profile() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join(".aws");
    fs::create_dir(&dir).expect("create the directory");
    let credentials = "[default]\naws_access_key_id = A\naws_secret_access_key = a\n\
                       [other]\naws_access_key_id=B\naws_secret_access_key=b=\n";
    let config = "# mine\n[default]\nregion = here\n[profile other]\ns3 =\n  region = nested\n\
                  endpoint_url = http://s3.lan\n";
    fs::write(dir.join("credentials"), credentials).expect("write the file");
    fs::write(dir.join("config"), config).expect("write the file");
    let other = ("AWS_PROFILE", "other");
    let cases: [(&[(&str, &str)], &str); 5] = [
        (&[], "A a here -"),
        (&[other], "B b= us-east-1 http://s3.lan"),
        (
            &[other, CREDENTIAL_VARIABLES[0], CREDENTIAL_VARIABLES[1], ("AWS_REGION", "there")],
            "id hidden there http://s3.lan",
        ),
        (&[CREDENTIAL_VARIABLES[0], ("AWS_ENDPOINT_URL", "http://any")], "A a here http://any"),
        (&[("AWS_PROFILE", "none")], "to profile \"none\" in ~/.aws/credentials"),
    ];
    for (vars, expected) in cases {
        let home = home.path().display().to_string();
        let vars = [vars, &[("HOME", home.as_str())]].concat();
        let (Ok(actual) | Err(actual)) =
            AwsSettings::load(fake_environment(&vars)).map(|settings| {
                let keys = settings.credentials;
                let endpoint = settings.endpoint.unwrap_or("-".to_owned());
                format!("{} {} {} {endpoint}", keys.key(), keys.secret(), settings.region)
            });
        assert!(actual.ends_with(expected), "{vars:?}: {actual}");
    }
}

#[test]
fn server_is_verified_against_ca_bundle() {
    let trusted_ca = TestCa::new();
    let other_ca = TestCa::new();
    let server_cert = trusted_ca.issue_certificate("127.0.0.1");
    let chain = tls::load_certificates(&server_cert.cert.expect("certificate path"))
        .expect("load the certificate");
    let key =
        PrivateKeyDer::from_pem_file(server_cert.key.expect("key path")).expect("load the key");
    let config = ServerConfig::builder_with_provider(tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("default TLS versions")
        .with_no_client_auth()
        .with_single_cert(chain, key);
    let config = Arc::new(config.expect("the key matches the certificate"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = listener.local_addr().expect("bound");
    for (ca, is_trusted) in
        [(server_cert.ca, true), (other_ca.issue_certificate("other").ca, false)]
    {
        let tls = external_tls_config(ca.map(|path| path.display().to_string()), "")
            .expect("load the CA");
        thread::scope(|scope| {
            scope.spawn(|| {
                let (stream, _) = listener.accept().expect("accept a connection");
                let tls =
                    ServerConnection::new(Arc::clone(&config)).expect("valid TLS configuration");
                read_request_and_respond(StreamOwned::new(tls, stream), "200 OK", "")
            });
            let response =
                build_http_agent(tls, IDLE_TIMEOUT).get(format!("https://{address}/")).call();
            assert_eq!(response.is_ok(), is_trusted, "{response:?}");
        });
    }
}

#[test]
#[ignore = "needs an S3 server: COTERIE_TEST_S3=s3://BUCKET/PREFIX, AWS_ENDPOINT_URL_S3, keys"]
fn real_s3_upload_survives_network_failures() {
    let env_var = |name: &str| std::env::var(name).ok();
    let destination = env_var("COTERIE_TEST_S3").expect("COTERIE_TEST_S3 is set");
    let store = crate::backup::archive::open(&destination).expect("open the store");
    assert_object_store_contract(&*store);

    let endpoint = env_var("AWS_ENDPOINT_URL_S3").expect("AWS_ENDPOINT_URL_S3 is set");
    let server = endpoint.strip_prefix("http://").expect("a plain HTTP endpoint");
    let behaviors = [
        ServerBehavior::Close,
        ServerBehavior::Hang,
        ServerBehavior::CloseMidRequest,
        ServerBehavior::Proxy(server),
    ];
    let path = destination.strip_prefix("s3://").expect("an s3:// destination");
    let bytes: Vec<u8> = (0..8_u32 << 20).map(|index| (index % 251) as u8).collect();
    let (stored, _) =
        with_fake_server(&behaviors, path, env_var, |store| store.put("b/rows", &bytes));
    stored.expect("the fourth attempt succeeds");
    assert!(
        store.get("b/rows").expect("read the object") == bytes,
        "the object differs from what was uploaded"
    );
    store.delete("b/rows").expect("deleted");
}
