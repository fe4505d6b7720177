//! Shakes hands with 127.0.0.1 and verifies it: interop-rustls PORT NAME ROOTS

use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::{error::Error, net::TcpStream, sync::Arc};

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().collect();
    let mut roots = rustls::RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(&args[3])? {
        roots.add(root?)?;
    }
    #[allow(deprecated)] // ring builds quickly, and chains are verified alike with every provider
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut tls = rustls::ClientConnection::new(Arc::new(config), args[2].clone().try_into()?)?;
    let mut socket = TcpStream::connect(("127.0.0.1", args[1].parse::<u16>()?))?;
    while tls.is_handshaking() {
        tls.complete_io(&mut socket)?;
    }
    Ok(())
}
