package example;

import com.google.gson.Gson;
import io.fanfare.v1.Frame;
import io.fanfare.v1.SubscribeRequest;
import io.fanfare.v1.SubscribeResponse;
import io.grpc.Context;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.math.BigInteger;
import java.util.Arrays;
import java.util.Base64;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Future;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.http.HttpStatus;
import org.springframework.http.MediaType;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.mvc.method.annotation.SseEmitter;

/**
 * Relays an order's stream as server-sent events. When the gRPC call ends, so does the response.
 * EventSource then reconnects to any instance, and its Last-Event-ID is the resume token.
 * docs/guides/sse-adapter.md explains which events have an ID.
 */
@RestController
class EventController {
  private static final Logger log = LoggerFactory.getLogger(EventController.class);
  private static final Gson gson = new Gson();

  private final Fanfare fanfare;

  EventController(Fanfare fanfare) {
    this.fanfare = fanfare;
  }

  @GetMapping(path = "/orders/{id}/events", produces = MediaType.TEXT_EVENT_STREAM_VALUE)
  SseEmitter events(@PathVariable long id, @RequestHeader(name = "Last-Event-ID", defaultValue = "") String header,
      @RequestParam(defaultValue = "") String lastEventId) throws IOException {
    // A page that reopens its EventSource after Back cannot set the header.
    var token = header.isEmpty() ? lastEventId : header;
    // The relay's token can read every order. Check the user's access to this one here.
    if (!token.isEmpty() && !isPosition(token)) {
      // After a 200, EventSource would retry forever.
      throw new ResponseStatusException(HttpStatus.BAD_REQUEST, "invalid Last-Event-ID");
    }
    var request = SubscribeRequest.newBuilder().setChannel("orders").setScope(Long.toString(id)).setResumeToken(token);
    var emitter = new SseEmitter(0L); // No timeout.
    sendLine(emitter, "retry: 2000");
    var call = Context.current().withCancellation();
    emitter.onCompletion(call::close);
    call.run(() -> fanfare.relay.subscribe(request.build(), new Relay(emitter, call, !token.isEmpty())));
    return emitter;
  }

  /** Unlike an event, the line is not followed by a blank one, at which some clients lose their last ID. */
  private static void sendLine(SseEmitter emitter, String line) throws IOException {
    emitter.send(Set.of(new SseEmitter.DataWithMediaType(line + "\n", MediaType.TEXT_PLAIN)));
  }

  /** A position is two decimal numbers below 2^63, without leading zeros. */
  private static boolean isPosition(String text) {
    return text.matches("(0|[1-9]\\d*)-(0|[1-9]\\d*)")
        && Arrays.stream(text.split("-")).allMatch(number -> new BigInteger(number).bitLength() < 64);
  }

  /** Blocks while the browser is slow, which makes gRPC stop reading this call. */
  private final class Relay implements StreamObserver<SubscribeResponse> {
    private final SseEmitter emitter;
    private final Context.CancellableContext call;
    private final boolean resuming;
    private Future<?> watchdog;

    Relay(SseEmitter emitter, Context.CancellableContext call, boolean resuming) {
      this.emitter = emitter;
      this.call = call;
      this.resuming = resuming;
      watchdog = fanfare.startWatchdog(call::close);
    }

    @Override
    public void onNext(SubscribeResponse response) {
      watchdog.cancel(false);
      try {
        for (Frame frame : response.getFramesList()) {
          sendFrame(frame);
        }
        sendNotice(response);
      } catch (IOException | IllegalStateException e) {
        log.debug("browser disconnected", e); // Spring completes the emitter, which cancels the call.
      }
      watchdog = fanfare.startWatchdog(call::close);
    }

    private void sendFrame(Frame frame) throws IOException {
      String id = frame.getEphemeral() ? "" : frame.getPosition().getEpoch() + "-" + frame.getPosition().getSequence();
      String type = frame.getEventType();
      String text = frame.getPayload().toStringUtf8();
      if (!frame.getPayload().isValidUtf8() || text.contains("\0") || type.equals("open") || type.equals("error")) {
        String payload = Base64.getEncoder().encodeToString(frame.getPayload().toByteArray());
        send("fanfare.frame", gson.toJson(Map.of("event_type", type, "payload_base64", payload)), id);
      } else {
        send(type.isEmpty() ? "message" : type, text, id);
      }
    }

    private void sendNotice(SubscribeResponse response) throws IOException {
      String token = response.getResumeToken();
      if (response.hasSubscribed()) {
        send("fanfare.subscribed", "{}", token);
        if (resuming && response.getSubscribed().getEphemeral()) {
          send("fanfare.gap", gson.toJson(Map.of("reason", "EPHEMERAL_MAYBE_MISSED")), "");
        }
      } else if (response.hasGap()) {
        String reason = response.getGap().getReason().name().replace("GAP_REASON_", "");
        send("fanfare.gap", gson.toJson(Map.of("reason", reason)), token);
      } else if (response.hasClosed()) {
        send("fanfare.closed", gson.toJson(Map.of("sealed", response.getClosed().getSealed())), token);
      } else if (response.hasCaughtUp()) {
        send("fanfare.caught_up", "{}", "");
      } else if (response.hasHeartbeat()) {
        sendLine(emitter, ":"); // Only a write detects a browser that has left.
      }
    }

    private void send(String name, String data, String id) throws IOException {
      var event = SseEmitter.event().name(" " + name); // EventSource removes one leading space.
      for (String line : data.split("\r\n|\r|\n", -1)) { // A raw line break would let a publisher forge events.
        event.data(line);
      }
      emitter.send(id.isEmpty() ? event : event.id(id));
    }

    @Override
    public void onError(Throwable error) {
      watchdog.cancel(false);
      log.info("event stream ended: {}", error.toString());
      emitter.complete();
    }

    @Override
    public void onCompleted() {
      watchdog.cancel(false);
      emitter.complete();
    }
  }
}
