use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::{fs, thread};

use coterie_net::tls;
use coterie_net::tls::testing::TestCa;
use object_store::aws::AmazonS3ConfigKey;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::archive::ObjectSizes;
use crate::archive::tests::assert_object_store_contract;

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
    let upload = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    io::copy(&mut stream.by_ref().take(upload.unwrap_or(0)), &mut io::sink())?;
    let length = body.len();
    let fields = format!("content-length: {length}\r\netag: \"1\"\r\nconnection: close\r\n");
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

/// Opens an S3 destination with short timeouts and delays.
fn open_for_test(
    path: &str,
    env_var: impl Fn(&str) -> Option<String>,
    max_retries: usize,
) -> Result<BucketStore, DestinationError> {
    let delay = Duration::from_millis(10);
    let backoff = BackoffConfig { init_backoff: delay, max_backoff: delay, base: 2.0 };
    let retry = RetryConfig { backoff, max_retries, ..RetryConfig::default() };
    let policy = RequestPolicy { idle_timeout: Duration::from_secs(3), retry };
    BucketStore::open(Service::S3, path, env_var, policy)
}

/// Runs `call` against a fake S3 server, which handles its nth connection as the nth entry of
/// `behaviors` specifies. Returns the result of `call`, and the HTTP request line and headers
/// recorded for each connection.
fn with_fake_server<T>(
    behaviors: &[ServerBehavior<'_>],
    path: &str,
    env_var: impl Fn(&str) -> Option<String>,
    call: impl FnOnce(&BucketStore) -> T,
) -> (T, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = listener.local_addr().expect("bound");
    let endpoint = Some(format!("http://{address}"));
    let env_var = |name: &str| match name {
        "AWS_ENDPOINT_URL_S3" | "AWS_EC2_METADATA_SERVICE_ENDPOINT" => endpoint.clone(),
        _ => env_var(name),
    };
    let serve = |behavior: &ServerBehavior<'_>| {
        let (stream, _) = listener.accept().expect("accept a connection");
        behavior.serve(&stream).unwrap_or_default()
    };
    thread::scope(|scope| {
        let server = scope.spawn(|| behaviors.iter().map(serve).collect());
        let outcome = open_for_test(path, env_var, 5).map(|store| call(&store));
        // The server thread waits for one connection per behavior. Open dummy connections so that
        // it finishes even if `call` did not use all behaviors. These connections record empty
        // requests.
        behaviors.iter().for_each(|_| drop(TcpStream::connect(address)));
        let heads = server.join().expect("the server thread does not panic");
        (outcome.expect("open the store"), heads)
    })
}

const CREDENTIAL_VARIABLES: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hidden")];

#[test]
fn only_transient_errors_are_retried() {
    let error = |code| {
        // Amazon S3 echoes the signed request in some responses. It must not appear in the error.
        let request = "<CanonicalRequest>x-amz-security-token:hidden</CanonicalRequest>";
        format!("<Error><Code>{code}</Code><Message>No.</Message>{request}</Error>")
    };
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
            |store| store.get("a", u64::MAX),
        );
        let text = outcome.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (Ok(actual) | Err(actual)) = text.map_err(|error| error.to_string());
        assert_eq!(actual, expected);
        let last = heads.last().expect("at least one request");
        assert!(last.starts_with("GET /backups/prod/a HTTP/1.1"), "{heads:?}");
        assert!(last.contains("authorization: AWS4-HMAC-SHA256 Credential=id/"), "{heads:?}");
    }
}

#[test]
fn upload_that_s3_has_timed_out_is_retried() {
    let timeout = "<Error><Code>RequestTimeout</Code></Error>";
    let behaviors = [
        ServerBehavior::Respond("400 Bad Request", timeout),
        ServerBehavior::Respond("200 OK", ""),
    ];
    let environment = fake_environment(&CREDENTIAL_VARIABLES);
    let (outcome, heads) =
        with_fake_server(&behaviors, "backups", environment, |store| store.put("a", b"rows"));
    outcome.expect("the second attempt succeeds");
    assert!(heads[1].starts_with("PUT /backups/a "), "{heads:?}");
}

#[test]
fn errors_about_one_object_are_recognized_and_others_make_the_store_reopen() {
    let read = |status, code: &str| {
        let body = format!("<Error><Code>{code}</Code></Error>");
        let behaviors = [ServerBehavior::Respond(status, &body)];
        let call = |store: &BucketStore| (store.get_range("a", 5..9), store.needs_reopening());
        with_fake_server(&behaviors, "backups", fake_environment(&CREDENTIAL_VARIABLES), call).0
    };
    let archived = read("403 Forbidden", "InvalidObjectState");
    assert!(matches!(archived, (Err(ArchiveError::Archived { .. }), false)), "{archived:?}");
    let short = read("416 Range Not Satisfiable", "InvalidRange");
    assert!(matches!(short, (Err(ArchiveError::Truncated { .. }), false)), "{short:?}");
    let expired = read("400 Bad Request", "ExpiredToken");
    assert!(matches!(expired, (Err(ArchiveError::Operation { .. }), true)), "{expired:?}");
}

#[test]
fn open_store_refreshes_temporary_credentials() {
    let credentials = |id: &str, year: u32| {
        format!(
            r#"{{"AccessKeyId":"{id}","SecretAccessKey":"hidden","Token":"session",
            "Expiration":"{year}-01-01T00:00:00Z"}}"#
        )
    };
    let [expired, fresh] = [credentials("expired", 2000), credentials("fresh", 2100)];
    let behaviors = ["token", "role", &expired, "token", "role", &fresh, "rows"]
        .map(|body| ServerBehavior::Respond("200 OK", body));
    let (rows, heads) = with_fake_server(&behaviors, "backups", fake_environment(&[]), |store| {
        store.get("a", u64::MAX)
    });
    assert_eq!(rows.expect("read the object"), b"rows");
    assert!(heads[6].contains("Credential=fresh/"), "{heads:?}");
}

/// Only loads the settings, which sends no request.
#[test]
fn configured_aws_identity_is_never_replaced_by_the_instance_role() {
    let config = tempfile::NamedTempFile::new().expect("create a file");
    let load = |settings: &str, vars: &[(&str, &str)]| {
        fs::write(&config, format!("[default] # mine\n{settings}\n")).expect("write the file");
        let path = config.path().to_str().expect("UTF-8");
        AwsSettings::load(fake_environment(&[vars, &[("AWS_CONFIG_FILE", path)]].concat()))
    };
    for settings in [
        "role_arn = r\nsource_profile = other",
        "role_arn = r\naws_access_key_id = A\naws_secret_access_key = a",
        "sso_session = s",
        "sso_start_url = u",
        "credential_process = p",
    ] {
        let error = load(settings, &[]).err().expect(settings);
        assert!(matches!(error, DestinationError::UnsupportedProfile { .. }), "{error}");
        assert!(load(settings, &CREDENTIAL_VARIABLES).is_ok(), "the environment takes precedence");
    }
    for result in [
        load("aws_access_key_id = A", &[]),
        load("web_identity_token_file = t", &[]),
        load("", &[("AWS_ROLE_ARN", "r")]),
        load("", &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1")]),
        load("", &CREDENTIAL_VARIABLES[..1]),
    ] {
        assert!(matches!(result, Err(DestinationError::IncompleteIdentity { .. })));
    }
    let directory = load("", &[("AWS_SHARED_CREDENTIALS_FILE", "/")]);
    assert!(matches!(directory, Err(DestinationError::UnreadableProfileFile { .. })));

    let settings = load("role_arn = r\nweb_identity_token_file = t", &[]).expect("supported");
    let builder = settings.client_builder("backups").expect("valid settings");
    let value = |key| builder.get_config_value(&key);
    assert_eq!(value(AmazonS3ConfigKey::RoleArn).as_deref(), Some("r"));
    assert_eq!(value(AmazonS3ConfigKey::WebIdentityTokenFile).as_deref(), Some("t"));
}

/// Opening a GCS destination sends no request.
#[test]
fn external_account_of_google_is_rejected() {
    let file = tempfile::NamedTempFile::new().expect("create a file");
    fs::write(&file, r#"{"type":"external_account"}"#).expect("write the file");
    let ca = TestCa::new();
    let ca_path = ca.issue_certificate("127.0.0.1").ca.expect("CA path");
    let vars = [
        ("GOOGLE_APPLICATION_CREDENTIALS", file.path().to_str().expect("UTF-8")),
        ("SSL_CERT_FILE", ca_path.to_str().expect("UTF-8")),
    ];
    let policy = RequestPolicy::default();
    let error = BucketStore::open(Service::Gcs, "backups", fake_environment(&vars), policy).err();
    assert!(
        matches!(error, Some(DestinationError::UnsupportedGoogleCredentials { .. })),
        "{error:?}"
    );
}

#[test]
fn dead_server_is_a_service_failure_but_a_denied_request_is_not() {
    let cases: [(&[ServerBehavior<'_>], bool); 3] = [
        (&[ServerBehavior::Close; 6], true),
        (&[ServerBehavior::Respond("503 Slow Down", ""); 6], true),
        (&[ServerBehavior::Respond("403 Forbidden", "")], false),
    ];
    for (behaviors, expected) in cases {
        let environment = fake_environment(&CREDENTIAL_VARIABLES);
        let (outcome, _) =
            with_fake_server(behaviors, "backups", environment, |store| store.put("a", b"rows"));
        let error = outcome.expect_err("the request fails");
        assert_eq!(error.is_service_failure(), expected, "{error}");
    }
}

#[test]
fn bundle_in_a_bucket_is_listed_as_one_object() {
    let bundle = "b/bundles/default.1.0.2";
    let metadata = "<LastModified>2026-01-01T00:00:00.000Z</LastModified><Size>3</Size>";
    let names = ["0", "index.json"].map(|file| format!("{bundle}/{file}"));
    let contents =
        names.clone().map(|name| format!("<Contents><Key>prod/{name}</Key>{metadata}</Contents>"));
    let listing = format!("<ListBucketResult>{}</ListBucketResult>", contents.concat());
    let list = |prefix: &str| {
        let behaviors = [ServerBehavior::Respond("200 OK", &listing)];
        let environment = fake_environment(&CREDENTIAL_VARIABLES);
        let (objects, _) =
            with_fake_server(&behaviors, "backups/prod", environment, |store| store.list(prefix));
        objects.expect("listed")
    };
    assert_eq!(list("b/"), ObjectSizes::from([(bundle.to_owned(), 6)]));
    assert_eq!(list(&format!("{bundle}/")), ObjectSizes::from(names.map(|name| (name, 3))));
}

#[test]
fn only_objects_may_be_large() {
    let padding = " ".repeat(9 << 20);
    let listing = format!("<ListBucketResult>{padding}</ListBucketResult>");
    let error = format!("<Error><Code>AccessDenied</Code><Message>{padding}</Message></Error>");
    let behaviors = [
        ServerBehavior::Respond("200 OK", &listing),
        ServerBehavior::Respond("403 Forbidden", &error),
        ServerBehavior::Respond("200 OK", &padding),
    ];
    // Each request gets its own server, because the client abandons the first two responses.
    let serve = |behavior: ServerBehavior<'_>,
                 call: fn(&BucketStore) -> Result<usize, ArchiveError>| {
        let variables = fake_environment(&CREDENTIAL_VARIABLES);
        with_fake_server(&[behavior], "backups", variables, call).0
    };
    let get = |store: &BucketStore| store.get("a", u64::MAX).map(|bytes| bytes.len());
    let listed = serve(behaviors[0], |store| store.list("").map(|objects| objects.len()));
    let message = listed.expect_err("the listing is too large").to_string();
    assert!(message.contains("bytes in one reply"), "{message}");
    let message = serve(behaviors[1], get).expect_err("access is denied").to_string();
    assert!(message.contains("AccessDenied") && message.len() < 20_000, "{}", message.len());
    assert_eq!(serve(behaviors[2], get).ok(), Some(padding.len()));
}

#[test]
fn upload_carries_a_checksum_and_delete_ignores_a_missing_object() {
    let behaviors = [
        ServerBehavior::Close,
        ServerBehavior::Respond("200 OK", ""),
        ServerBehavior::Close,
        ServerBehavior::Respond("404 Not Found", "<Error><Code>NoSuchKey</Code></Error>"),
    ];
    let (outcome, heads) =
        with_fake_server(&behaviors, "backups", fake_environment(&CREDENTIAL_VARIABLES), |store| {
            store.put("a", b"rows").and_then(|()| store.delete("a"))
        });
    outcome.expect("both requests succeed after a retry");
    assert!(heads[1].starts_with("PUT /backups/a "), "{heads:?}");
    assert!(heads[1].contains("x-amz-checksum-sha256: "), "{heads:?}");
    assert!(heads[3].starts_with("DELETE /backups/a "), "{heads:?}");
}

#[test]
fn instance_role_is_used_without_an_access_key() {
    let credentials = r#"{"AccessKeyId":"temporary","SecretAccessKey":"hidden","Token":"session",
        "Expiration":"2100-01-01T00:00:00Z"}"#;
    let behaviors = ["metadata-token", "role", credentials, "rows"]
        .map(|body| ServerBehavior::Respond("200 OK", body));
    let (rows, heads) = with_fake_server(&behaviors, "backups", fake_environment(&[]), |store| {
        store.get("a", u64::MAX)
    });
    assert_eq!(rows.expect("read the object"), b"rows");
    assert!(heads[3].contains("Credential=temporary/"), "{heads:?}");
    assert!(heads[3].contains("x-amz-security-token: session"), "{heads:?}");
}

#[test]
fn unusable_settings_are_rejected() {
    let open = |vars: &[(&str, &str)]| {
        let vars = [vars, &[("AWS_ENDPOINT_URL", "http://127.0.0.1:1")]].concat();
        open_for_test("backups", fake_environment(&vars), 0).err().expect("an error")
    };
    for endpoint in ["s3.lan", "s3.lan:9000", "ftp://s3.lan", "http://s3 lan"] {
        let error = open(&[("AWS_ENDPOINT_URL_S3", endpoint)]);
        assert!(matches!(error, DestinationError::InvalidEndpoint { .. }), "{error}");
    }
    let error = open(&[("AWS_ACCESS_KEY_ID", "a\nb"), CREDENTIAL_VARIABLES[1]]);
    assert!(matches!(error, DestinationError::ControlCharacter), "{error}");
    let error = open(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1")]);
    assert!(matches!(error, DestinationError::NoCredentials { .. }), "{error}");
    let error = open(&[("AWS_ENDPOINT_URL_S3", "http://user:hidden@127.0.0.1:1")]);
    assert!(matches!(error, DestinationError::CredentialsInEndpoint), "{error}");
    let token_file = tempfile::NamedTempFile::new().expect("create a file");
    std::fs::write(&token_file, "token\n").expect("write the file");
    let error = open(&[
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file.path().to_str().expect("UTF-8")),
    ]);
    assert!(matches!(error, DestinationError::InvalidTokenFile), "{error}");
}

#[test]
fn request_that_the_library_cannot_build_is_an_error() {
    let vars = [
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://not a url"),
    ];
    let error = open_for_test("backups", fake_environment(&vars), 0).err().expect("an error");
    assert!(matches!(error, DestinationError::NoCredentials { .. }), "{error}");
}

#[test]
fn errors_omit_response_bodies_that_are_not_xml() {
    for status in ["403 Forbidden", "200 OK"] {
        let behaviors = [ServerBehavior::Respond(status, "x-amz-security-token: hidden")];
        let variables = fake_environment(&CREDENTIAL_VARIABLES);
        let (listed, _) =
            with_fake_server(&behaviors, "backups", variables, |store| store.list(""));
        let error = listed.expect_err("not a listing").to_string();
        assert!(!error.contains("hidden"), "{error}");
    }
}

#[tokio::test]
async fn store_is_usable_on_a_blocking_thread_and_can_be_dropped_in_async_code() {
    let job = || {
        let vars = [&CREDENTIAL_VARIABLES[..], &[("AWS_ENDPOINT_URL", "http://127.0.0.1:1")]];
        let store = open_for_test("backups", fake_environment(&vars.concat()), 0);
        let store = store.expect("open the store");
        let error = store.get("a", u64::MAX).expect_err("nothing listens on this port").to_string();
        assert!(error.contains("http://127.0.0.1:1/backups/a"), "{error}");
        store
    };
    drop(tokio::task::spawn_blocking(job).await.expect("the job does not panic"));
}

#[test]
fn list_follows_continuation_tokens() {
    let page = |keys: &[&str], rest: &str| {
        let metadata = "<Size>1</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified>";
        let keys =
            keys.iter().map(|key| format!("<Contents><Key>{key}</Key>{metadata}</Contents>"));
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
    assert_eq!(Vec::from_iter(names.expect("list objects").into_keys()), ["b-2/x", "b/x"]);
    assert!(heads[0].contains("&prefix=prod%2F "), "{heads:?}");
    assert!(heads[1].contains("continuation-token=1%262&"), "{heads:?}");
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
        let actual = match AwsSettings::load(fake_environment(&vars)) {
            Ok(settings) => {
                let keys = settings.credentials.expect("an access key");
                let endpoint = settings.endpoint.unwrap_or("-".to_owned());
                format!("{} {} {} {endpoint}", keys.key_id, keys.secret_key, settings.region)
            }
            Err(error) => error.to_string(),
        };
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
        let ca = ca.expect("CA path").display().to_string();
        let endpoint = format!("https://{address}");
        let vars = [("AWS_CA_BUNDLE", ca.as_str()), ("AWS_ENDPOINT_URL", endpoint.as_str())];
        let vars = [vars, CREDENTIAL_VARIABLES].concat();
        let store = open_for_test("backups", fake_environment(&vars), 0).expect("open the store");
        thread::scope(|scope| {
            scope.spawn(|| {
                let (stream, _) = listener.accept().expect("accept a connection");
                let tls =
                    ServerConnection::new(Arc::clone(&config)).expect("valid TLS configuration");
                read_request_and_respond(StreamOwned::new(tls, stream), "200 OK", "")
            });
            let response = store.get("a", u64::MAX);
            // Close the connection, so that the server thread finishes.
            drop(store);
            assert_eq!(response.is_ok(), is_trusted, "{response:?}");
        });
    }
}

#[test]
#[ignore = "needs an S3 server: COTERIE_TEST_S3=s3://BUCKET/PREFIX, AWS_ENDPOINT_URL_S3, keys"]
fn real_s3_upload_survives_network_failures() {
    let env_var = |name: &str| std::env::var(name).ok();
    let destination = env_var("COTERIE_TEST_S3").expect("COTERIE_TEST_S3 is set");
    let store = crate::archive::open(&destination).expect("open the store");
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
        store.get("b/rows", u64::MAX).expect("read the object") == bytes,
        "the object differs from what was uploaded"
    );
    store.delete("b/rows").expect("deleted");
}
