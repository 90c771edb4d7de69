package example;

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import io.fanfare.v1.FanfareServiceGrpc;
import io.fanfare.v1.TaskServiceGrpc;
import io.grpc.CallCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.netty.NettyChannelBuilder;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.context.event.EventListener;
import org.springframework.core.io.ClassPathResource;
import org.springframework.stereotype.Component;

/** The application's one gRPC channel, its stubs, and the loops that keep calls open. */
@Component
class Fanfare {
  private static final Logger log = LoggerFactory.getLogger(Fanfare.class);

  /** Four missed heartbeats. A proxy that answers keepalive pings can keep a dead call open. */
  static final long IDLE_SECONDS = 60;

  final FanfareServiceGrpc.FanfareServiceBlockingV2Stub streams;
  /** Has a subject and a quota of its own, so that browsers cannot starve the consumer. */
  final FanfareServiceGrpc.FanfareServiceStub relay;
  final TaskServiceGrpc.TaskServiceBlockingV2Stub tasks;

  private final ManagedChannel channel;
  private final ExecutorService loops = Executors.newCachedThreadPool();
  private final ScheduledThreadPoolExecutor timers = new ScheduledThreadPoolExecutor(1);

  Fanfare(@Value("${fanfare.server}") String server, @Value("${fanfare.token-file}") String tokenFile,
      @Value("${fanfare.relay-token-file}") String relayTokenFile) throws IOException {
    channel = NettyChannelBuilder.forTarget(server)
        .usePlaintext()
        .defaultServiceConfig(serviceConfig()) // Retries publishes.
        .keepAliveTime(30, TimeUnit.SECONDS) // Detects a dead connection.
        .keepAliveTimeout(10, TimeUnit.SECONDS)
        .keepAliveWithoutCalls(true) // Load balancers drop idle connections.
        .flowControlWindow(1 << 20) // A fixed window limits the memory that a slow browser's call holds.
        .maxInboundMessageSize(8 << 20) // Responses can exceed gRPC's default limit of 4 MiB.
        .build();
    timers.setRemoveOnCancelPolicy(true); // Every relayed response cancels a timer.
    // After a long outage, gRPC would wait up to two minutes before it connects again.
    timers.scheduleWithFixedDelay(channel::resetConnectBackoff, 5, 5, TimeUnit.SECONDS);
    var token = new TokenFile(Path.of(tokenFile));
    streams = FanfareServiceGrpc.newBlockingV2Stub(channel).withCallCredentials(token);
    relay = FanfareServiceGrpc.newStub(channel).withCallCredentials(new TokenFile(Path.of(relayTokenFile)));
    tasks = TaskServiceGrpc.newBlockingV2Stub(channel).withCallCredentials(token);
  }

  interface Attempt {
    void run() throws Exception;
  }

  /**
   * Runs attempts on a thread of their own until shutdown. It retries after every error, including
   * CANCELLED from a proxy and UNAUTHENTICATED from an expired token.
   */
  void repeat(String name, Attempt attempt) {
    loops.submit(() -> {
      while (!channel.isShutdown()) {
        try {
          attempt.run();
        } catch (Exception e) {
          log.warn("{} interrupted: {}", name, e.toString());
        }
        // The delay is random, so that instances do not all reconnect at once.
        Thread.sleep(ThreadLocalRandom.current().nextLong(1000, 3000));
      }
      return null;
    });
  }

  /** Runs an action after {@link #IDLE_SECONDS}, unless the result is cancelled first. */
  Future<?> startWatchdog(Runnable action) {
    return timers.schedule(action, IDLE_SECONDS, TimeUnit.SECONDS);
  }

  /** Ends all calls first, because the web server's shutdown waits for open event streams. */
  @EventListener(ContextClosedEvent.class)
  void close() {
    channel.shutdownNow();
    loops.shutdown();
    timers.shutdownNow();
  }

  /** Parses with Gson, because gRPC requires every number to be a Double. */
  private static Map<String, Object> serviceConfig() throws IOException {
    String json = new ClassPathResource("service_config.json").getContentAsString(StandardCharsets.UTF_8);
    return new Gson().fromJson(json, new TypeToken<Map<String, Object>>() {});
  }

  /** Reads the token for each call, so that it can be renewed without a restart. */
  private static final class TokenFile extends CallCredentials {
    private static final Metadata.Key<String> AUTHORIZATION =
        Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

    private final Path path;

    TokenFile(Path path) {
      this.path = path;
    }

    @Override
    public void applyRequestMetadata(RequestInfo request, Executor executor, MetadataApplier applier) {
      executor.execute(() -> {
        try {
          var headers = new Metadata();
          headers.put(AUTHORIZATION, "Bearer " + Files.readString(path).replace("\uFEFF", "").strip());
          applier.apply(headers);
        } catch (IOException e) {
          applier.fail(Status.UNAUTHENTICATED.withDescription("cannot read the token: " + e));
        }
      });
    }
  }
}
