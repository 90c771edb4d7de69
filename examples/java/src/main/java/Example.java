import com.google.protobuf.ByteString;
import io.fanfare.v1.FanfareServiceGrpc;
import io.fanfare.v1.FanfareServiceGrpc.FanfareServiceBlockingStub;
import io.fanfare.v1.Frame;
import io.fanfare.v1.FrameInput;
import io.fanfare.v1.Position;
import io.fanfare.v1.PublishRequest;
import io.fanfare.v1.SubscribeRequest;
import io.fanfare.v1.SubscribeResponse;
import io.grpc.ManagedChannelBuilder;
import io.grpc.StatusRuntimeException;
import java.util.UUID;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/** Publishes to and subscribes to a Fanfare stream with the generated gRPC stubs. */
public final class Example {
  private static final String USAGE = """
      usage: java -jar example.jar publish CHANNEL SCOPE TEXT
             java -jar example.jar subscribe CHANNEL SCOPE [POSITION]""";
  private static final int PUBLISH_ATTEMPTS = 10;

  public static void main(String[] args) throws InterruptedException {
    String server = System.getenv().getOrDefault("FANFARE_SERVER", "127.0.0.1:7420");
    var connection = ManagedChannelBuilder.forTarget(server)
        .usePlaintext()
        .keepAliveTime(30, TimeUnit.SECONDS) // Detects a dead connection.
        .maxInboundMessageSize(8 << 20) // A frame can exceed gRPC's default limit of 4 MiB.
        .build();
    try {
      run(FanfareServiceGrpc.newBlockingStub(connection), args);
    } catch (StatusRuntimeException | IllegalArgumentException e) {
      System.err.println(e.getMessage());
      System.exit(1);
    } finally {
      connection.shutdownNow();
    }
  }

  private static void run(FanfareServiceBlockingStub stub, String[] args)
      throws InterruptedException {
    if (args.length == 4 && args[0].equals("publish")) {
      System.out.println(format(publish(stub, args[1], args[2], args[3])));
    } else if ((args.length == 3 || args.length == 4) && args[0].equals("subscribe")) {
      var request = SubscribeRequest.newBuilder().setChannel(args[1]).setScope(args[2]);
      if (args.length == 4) {
        request.setResumeToken(args[3]); // A position is a valid token.
      }
      subscribe(stub, request);
    } else {
      throw new IllegalArgumentException(USAGE);
    }
  }

  /** Publishes one frame. Retries reuse the idempotency key, so the frame is stored only once. */
  private static Position publish(
      FanfareServiceBlockingStub stub, String channel, String scope, String text)
      throws InterruptedException {
    var frame = FrameInput.newBuilder()
        .setChannel(channel)
        .setScope(scope)
        .setPayload(ByteString.copyFromUtf8(text))
        .setIdempotencyKey(UUID.randomUUID().toString())
        .setGeneratedKey(true);
    var request = PublishRequest.newBuilder().setFrame(frame).build();
    for (int attempt = 1; ; attempt++) {
      try {
        return stub.withDeadlineAfter(30, TimeUnit.SECONDS).publish(request).getPosition();
      } catch (StatusRuntimeException e) {
        if (attempt == PUBLISH_ATTEMPTS) {
          throw e;
        }
        waitOrRethrow(e);
      }
    }
  }

  /** Prints frames until the stream is closed or sealed, resuming after temporary errors. */
  private static void subscribe(FanfareServiceBlockingStub stub, SubscribeRequest.Builder request)
      throws InterruptedException {
    while (true) {
      try {
        stub.subscribe(request.build()).forEachRemaining(response -> handle(response, request));
        return;
      } catch (StatusRuntimeException e) {
        waitOrRethrow(e);
      }
    }
  }

  /** Prints a response and saves its resume token in the next request. */
  private static void handle(SubscribeResponse response, SubscribeRequest.Builder nextRequest) {
    for (Frame frame : response.getFramesList()) {
      String label = frame.getEphemeral() ? "ephemeral" : format(frame.getPosition());
      System.out.println(label + " " + frame.getPayload().toStringUtf8());
    }
    if (response.hasGap()) {
      // Frames are missing. An application would reload its state here.
      System.out.println("gap: " + response.getGap().getReason());
    } else if (response.hasClosed()) {
      System.out.println(response.getClosed().getSealed() ? "sealed" : "closed");
    }
    if (!response.getResumeToken().isEmpty()) {
      nextRequest.setResumeToken(response.getResumeToken());
    }
  }

  /**
   * Sleeps if the error is temporary, and rethrows the error otherwise. The delay is random, so
   * that clients do not all reconnect at once.
   */
  private static void waitOrRethrow(StatusRuntimeException e) throws InterruptedException {
    switch (e.getStatus().getCode()) {
      case UNAVAILABLE, UNKNOWN, INTERNAL, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED -> {
        System.err.println("retrying after " + e.getMessage());
        Thread.sleep(ThreadLocalRandom.current().nextLong(500, 1500));
      }
      default -> throw e;
    }
  }

  private static String format(Position position) {
    return position.getEpoch() + "-" + position.getSequence();
  }
}
