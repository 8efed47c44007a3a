//! An in-memory S3 server with a configurable response delay. It implements the subset of S3 that the tier uses, to
//! simulate a remote bucket.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::Parser;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use percent_encoding::percent_decode_str;
use tokio::net::TcpListener;

/// An in-memory S3 server with added latency. Start Millrace with AWS_ENDPOINT=http://ADDRESS and AWS_ALLOW_HTTP=true;
/// any credentials, region and bucket name work
#[derive(Debug, Parser)]
#[command(name = "slow-bucket")]
struct Cli {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:9300")]
    listen: SocketAddr,
    /// Delay of each response in milliseconds
    #[arg(long, default_value_t = 20)]
    delay_ms: u64,
}

/// The contents and modification time of each object, by path.
#[derive(Debug, Default)]
struct Objects(Mutex<BTreeMap<String, (Bytes, SystemTime)>>);

fn main() -> ExitCode {
    let cli = Cli::parse();
    let served = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
        runtime.block_on(async {
            let listener = TcpListener::bind(cli.listen).await?;
            println!("listening on {}", listener.local_addr()?);
            serve(&listener, Duration::from_millis(cli.delay_ms)).await
        })
    });
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot serve: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(listener: &TcpListener, delay: Duration) -> std::io::Result<()> {
    let objects = Arc::new(Objects::default());
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let objects = Arc::clone(&objects);
        tokio::spawn(async move {
            let handler = |request| {
                let objects = Arc::clone(&objects);
                async move {
                    let response = objects.handle(request).await;
                    tokio::time::sleep(delay).await;
                    Ok::<_, Infallible>(response.unwrap_or_else(|| new_response(StatusCode::BAD_REQUEST, Bytes::new())))
                }
            };
            // Client disconnects are expected.
            let _ = auto::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(socket), service_fn(handler))
                .await;
        });
    }
}

impl Objects {
    async fn handle(&self, request: Request<Incoming>) -> Option<Response<Full<Bytes>>> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.ok()?.to_bytes();
        let path = parts.uri.path().trim_start_matches('/').to_owned();
        let query = parts.uri.query().unwrap_or_default();
        let mut objects = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Some(match parts.method {
            Method::PUT if parts.headers.contains_key(header::IF_NONE_MATCH) && objects.contains_key(&path) => {
                new_response(StatusCode::PRECONDITION_FAILED, Bytes::new())
            }
            Method::PUT => {
                objects.insert(path, (body, SystemTime::now()));
                new_response(StatusCode::OK, Bytes::new())
            }
            Method::DELETE => {
                objects.remove(&path);
                new_response(StatusCode::NO_CONTENT, Bytes::new())
            }
            // DeleteObjects: the XML body lists the keys.
            Method::POST => {
                let bucket = path.split('/').next()?;
                for key in std::str::from_utf8(&body).ok()?.split("<Key>").skip(1) {
                    objects.remove(&format!("{bucket}/{}", key.split("</Key>").next()?));
                }
                new_response(StatusCode::OK, Bytes::from_static(b"<DeleteResult></DeleteResult>"))
            }
            Method::GET if query.contains("list-type") => {
                new_response(StatusCode::OK, list_objects(&objects, &path, query)?.into())
            }
            Method::GET => match objects.get(&path) {
                None => new_response(StatusCode::NOT_FOUND, Bytes::new()),
                Some((object, _)) => {
                    let range = parts.headers.get(header::RANGE).and_then(|range| range.to_str().ok());
                    get_object(object, range)?
                }
            },
            _ => return None,
        })
    }
}

/// Encodes a `ListObjectsV2` response. With a delimiter, deeper names are grouped into common prefixes.
fn list_objects(objects: &BTreeMap<String, (Bytes, SystemTime)>, path: &str, query: &str) -> Option<String> {
    let bucket = path.trim_end_matches('/');
    let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default();
    let prefix = percent_decode_str(prefix).decode_utf8().ok()?;
    let start = format!("{bucket}/{prefix}");
    let mut folders = Vec::new();
    let mut xml = String::new();
    for (name, (object, at)) in objects.range(start.clone()..).take_while(|(name, _)| name.starts_with(&start)) {
        let key = &name[bucket.len() + 1..];
        let below = &name[start.len()..];
        match below.split_once('/').filter(|_| query.contains("delimiter=")) {
            Some((folder, _)) => folders.push(format!("{prefix}{folder}/")),
            None => {
                let at = humantime::format_rfc3339_millis(*at);
                let _ = write!(
                    xml,
                    "<Contents><Key>{key}</Key><LastModified>{at}</LastModified><Size>{}</Size></Contents>",
                    object.len()
                );
            }
        }
    }
    folders.dedup();
    for folder in folders {
        let _ = write!(xml, "<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>");
    }
    Some(format!("<ListBucketResult><IsTruncated>false</IsTruncated>{xml}</ListBucketResult>"))
}

/// Returns the whole object, or the part selected by a `Range` header of the form `bytes=FIRST-LAST`.
fn get_object(object: &Bytes, range: Option<&str>) -> Option<Response<Full<Bytes>>> {
    let Some(range) = range else { return Some(new_response(StatusCode::OK, object.clone())) };
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    let first = first.parse::<usize>().ok()?;
    let last = last.parse::<usize>().ok()?.min(object.len().checked_sub(1)?);
    if first > last {
        return Some(new_response(StatusCode::RANGE_NOT_SATISFIABLE, Bytes::new()));
    }
    let mut response = new_response(StatusCode::PARTIAL_CONTENT, object.slice(first..=last));
    let content_range = format!("bytes {first}-{last}/{}", object.len());
    response.headers_mut().insert(header::CONTENT_RANGE, content_range.parse().ok()?);
    Some(response)
}

fn new_response(status: StatusCode, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::ETAG, header::HeaderValue::from_static("\"-\""));
    response
}
