// An application of axum with its defaults, which leave Nagle's algorithm on. It tells its address, and answers with as many
// bytes as the path says.
use axum::{Router, body::Bytes, extract::Path, routing::get};

#[tokio::main]
async fn main() {
    let app = Router::new()
        .route("/bytes/{n}", get(|Path(n): Path<usize>| async move { vec![b'x'; n] }))
        .route("/count", axum::routing::post(|body: Bytes| async move { body.len().to_string() }))
        .layer(axum::extract::DefaultBodyLimit::disable());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("{}", listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}
