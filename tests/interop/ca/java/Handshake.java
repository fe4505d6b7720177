import java.io.FileInputStream;
import java.net.Socket;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManagerFactory;

/** Shakes hands with 127.0.0.1 and verifies it: Handshake PORT NAME ROOTS. */
public class Handshake {
  public static void main(String[] args) throws Exception {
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
}
