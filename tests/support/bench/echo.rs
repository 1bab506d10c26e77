//! The baseline for the benchmark: a gRPC server that accepts the same get and put messages as a
//! Coterie node, but responds at once without storing anything.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::kv_server::{Kv, KvServer};
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

use super::AnyError;
use super::process::{ChildGuard, CpuTime, wait_until};
use crate::ports::free_address;

/// The baseline server. It runs in its own process so that its CPU time can be measured separately.
pub struct EchoServer {
    /// The address that the server listens on.
    pub address: SocketAddr,
    process: ChildGuard,
}

impl EchoServer {
    /// Returns the CPU time that the server has used.
    pub fn cpu_time(&self) -> Result<CpuTime, AnyError> {
        CpuTime::of_process(self.process.0.id())
    }
}

/// Starts the baseline server in a child process, by running this benchmark's own executable with
/// `--echo-server`.
pub async fn start(value_size: usize) -> Result<EchoServer, AnyError> {
    let address = free_address();
    let child = Command::new(std::env::current_exe()?)
        .arg(format!("--echo-server={address}"))
        .arg(format!("--value-size={value_size}"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()?;
    let server = EchoServer { address, process: ChildGuard(child) };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    wait_until("the echo server did not start", async || endpoint.connect().await.is_ok()).await?;
    Ok(server)
}

/// Serves gets and puts on `address` until the process is killed. Every get returns a value of
/// `value_size` bytes.
pub async fn serve(address: SocketAddr, value_size: usize) -> Result<(), AnyError> {
    let echo = EchoService { value: Bytes::from(vec![0xff; value_size]) };
    Server::builder().tcp_nodelay(true).add_service(KvServer::new(echo)).serve(address).await?;
    Ok(())
}

/// The gRPC service of the baseline server. It stores nothing and answers every get with `value`.
struct EchoService {
    value: Bytes,
}

#[tonic::async_trait]
impl Kv for EchoService {
    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let data = Some(v1::get_response::Data::ValueBytes(self.value.clone()));
        let key = request.into_inner().key;
        Ok(Response::new(v1::GetResponse { key, data, ..v1::GetResponse::default() }))
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let key = request.into_inner().key;
        Ok(Response::new(v1::PutResponse { key, receipt: None }))
    }
}
