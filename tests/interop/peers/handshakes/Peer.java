import java.io.FileInputStream;
import java.io.InputStream;
import java.net.InetAddress;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLServerSocket;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManagerFactory;

/** A handshake peer on the JDK's TLS stack. Its key comes from a PKCS#12 store. */
final class Peer {
    private static final char[] PASSWORD = "handshakes".toCharArray();

    public static void main(String[] arguments) throws Exception {
        SSLContext context = context(arguments[2], arguments[4]);
        InetAddress loopback = InetAddress.getByName("127.0.0.1");
        if (arguments[0].equals("client")) {
            int port = Integer.parseInt(arguments[1]);
            SSLSocket socket = (SSLSocket) context.getSocketFactory().createSocket(loopback, port);
            socket.setSSLParameters(speaking(socket.getSSLParameters()));
            socket.getOutputStream().write(new byte[64]);
            if (socket.getInputStream().read() < 0) {
                throw new IllegalStateException("no answer");
            }
            return;
        }
        SSLServerSocket listener =
                (SSLServerSocket) context.getServerSocketFactory().createServerSocket(0, 1, loopback);
        SSLParameters parameters = speaking(listener.getSSLParameters());
        parameters.setNeedClientAuth(true);
        listener.setSSLParameters(parameters);
        System.out.println("port " + listener.getLocalPort());
        try (SSLSocket socket = (SSLSocket) listener.accept()) {
            socket.startHandshake();
            System.out.println("accepted");
            socket.getOutputStream().write("no ZT here\n".getBytes());
        }
    }

    private static SSLParameters speaking(SSLParameters parameters) {
        parameters.setProtocols(new String[] {"TLSv1.3"});
        parameters.setApplicationProtocols(new String[] {"zt/1"});
        return parameters;
    }

    private static SSLContext context(String store, String authority) throws Exception {
        KeyStore own = KeyStore.getInstance("PKCS12");
        try (InputStream file = new FileInputStream(store)) {
            own.load(file, PASSWORD);
        }
        KeyManagerFactory keys = KeyManagerFactory.getInstance("PKIX");
        keys.init(own, PASSWORD);
        KeyStore trusted = KeyStore.getInstance("PKCS12");
        trusted.load(null, PASSWORD);
        try (InputStream file = new FileInputStream(authority)) {
            CertificateFactory factory = CertificateFactory.getInstance("X.509");
            trusted.setCertificateEntry("authority", factory.generateCertificate(file));
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(trusted);
        SSLContext context = SSLContext.getInstance("TLSv1.3");
        context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
        return context;
    }
}
