import io.atomix.cluster.messaging.MessagingService;
import io.atomix.utils.net.Address;
import java.time.Duration;
import java.util.Arrays;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;

/**
 * Closed-loop load: each caller sends its next request as soon as it has a reply. It sends from
 * the thread that delivered the reply, which is the fastest way to use Zeebe's messaging.
 */
final class ClosedLoop {
  private static final Duration TIMEOUT = Duration.ofSeconds(10);
  private static final int CALLS_MAX = 1 << 23;

  /** One array serves all runs: a new one for each short run would keep the JVM's GC busy. */
  private static final long[] latencies = new long[CALLS_MAX];

  private final MessagingService service;
  private final Address to;
  private final byte[] payload;
  private final boolean keepAlive;
  private final AtomicInteger calls = new AtomicInteger();
  private long end;

  /** Without {@code keepAlive} every call has a connection of its own. */
  ClosedLoop(
      final MessagingService service,
      final Address to,
      final byte[] payload,
      final boolean keepAlive) {
    this.service = service;
    this.to = to;
    this.payload = payload;
    this.keepAlive = keepAlive;
  }

  /** Runs the callers for the duration. Returns count, seconds and percentiles in µs as JSON. */
  String run(final int callers, final long millis) {
    final long begin = System.nanoTime();
    end = begin + Duration.ofMillis(millis).toNanos();
    CompletableFuture.allOf(
            Stream.generate(this::start).limit(callers).toArray(CompletableFuture[]::new))
        .join();
    final double seconds = (System.nanoTime() - begin) / 1e9;
    final int count = Math.min(calls.get(), CALLS_MAX);
    Arrays.sort(latencies, 0, count);
    return String.format(
        Locale.ROOT,
        "{\"count\": %d, \"seconds\": %.6f, \"p50_us\": %.1f, \"p99_us\": %.1f}",
        calls.get(),
        seconds,
        latencies[count / 2] / 1e3,
        latencies[(int) (count * 99L / 100)] / 1e3);
  }

  private CompletableFuture<Void> start() {
    final CompletableFuture<Void> done = new CompletableFuture<>();
    call(done);
    return done;
  }

  private void call(final CompletableFuture<Void> done) {
    final long begin = System.nanoTime();
    if (begin >= end) {
      done.complete(null);
      return;
    }
    service
        .sendAndReceive(to, "direct", payload, keepAlive, TIMEOUT)
        .whenComplete(
            (reply, error) -> {
              if (error != null) {
                done.completeExceptionally(error);
                return;
              }
              final int index = calls.getAndIncrement();
              if (index < CALLS_MAX) {
                latencies[index] = System.nanoTime() - begin;
              }
              call(done);
            });
  }
}
