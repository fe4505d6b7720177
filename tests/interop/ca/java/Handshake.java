/** Shakes hands with 127.0.0.1 and verifies it: Handshake PORT NAME ROOTS. */
void main(String[] args) throws Exception {
  var roots = KeyStore.getInstance("PKCS12");
  roots.load(null, null);
  try (var file = new FileInputStream(args[2])) {
    for (var root : CertificateFactory.getInstance("X.509").generateCertificates(file)) {
      roots.setCertificateEntry("root" + roots.size(), root);
    }
  }
  var trust = TrustManagerFactory.getInstance("PKIX");
  trust.init(roots);
  var context = SSLContext.getInstance("TLS");
  context.init(null, trust.getTrustManagers(), null);
  int port = Integer.parseInt(args[0]);
  try (var tls = (SSLSocket) context.getSocketFactory().createSocket(new Socket("127.0.0.1", port), args[1], port, true)) {
    var parameters = tls.getSSLParameters();
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    tls.setSSLParameters(parameters);
    tls.startHandshake();
  }
}
