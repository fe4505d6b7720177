//! Asks a server of the mesh over HTTPS as a program on rustls does: interop-reqwest URL ROOTS.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let (url, roots) = (args.next().ok_or("no URL")?, args.next().ok_or("no file of roots")?);
    // ring builds faster than the default provider, and every provider verifies chains the same way.
    rustls::crypto::ring::default_provider()
        .install_default()
        .map_err(|_| "a crypto provider is already installed")?;
    let roots = reqwest::Certificate::from_pem_bundle(&std::fs::read(roots)?)?;
    let client = reqwest::blocking::Client::builder().tls_certs_only(roots);
    let answer = client.build()?.get(url).send()?.error_for_status()?;
    println!("{} {}", answer.status(), answer.text()?);
    Ok(())
}
