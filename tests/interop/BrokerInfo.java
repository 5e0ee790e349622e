import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Base64;

/**
 * The property {@code brokerInfo} of a broker of 8.5.8: Base64 around a message of the Simple Binary
 * Encoding. Zeebe's own class for it is not open source; these bytes are laid out by hand.
 */
final class BrokerInfo {
  static final String KEY = "brokerInfo";

  private static final int BYTES_MAX = 256;

  private final ByteBuffer bytes = ByteBuffer.allocate(BYTES_MAX).order(ByteOrder.LITTLE_ENDIAN);

  private BrokerInfo() {}

  /** Encodes a broker that leads the first of two partitions and follows the second. */
  static String of(final int id, final long term) {
    final BrokerInfo info = new BrokerInfo();
    info.header().bytes.putInt(id).putInt(2).putInt(3).putInt(3);
    info.group(0, 1).text("commandApi").text("127.0.0.1:26501");
    info.group(5, 2).bytes.putInt(1).put((byte) 0).putInt(2).put((byte) 1);
    info.group(12, 1).bytes.putInt(1).putLong(term);
    info.text("8.5.8");
    info.group(5, 2).bytes.putInt(1).put((byte) 1).putInt(2).put((byte) 0);
    final byte[] message = Arrays.copyOf(info.bytes.array(), info.bytes.position());
    return Base64.getEncoder().encodeToString(message);
  }

  private BrokerInfo header() {
    for (final int field : new int[] {16, 201, 0, 4}) {
      bytes.putShort((short) field);
    }
    return this;
  }

  /** Writes an SBE repeating group's header: the fixed size of an entry, then the entry count. */
  private BrokerInfo group(final int entryBytes, final int entries) {
    bytes.putShort((short) entryBytes).put((byte) entries);
    return this;
  }

  private BrokerInfo text(final String text) {
    final byte[] encoded = text.getBytes(StandardCharsets.UTF_8);
    bytes.putInt(encoded.length).put(encoded);
    return this;
  }
}
