package example;

import io.fanfare.v1.Frame;
import io.fanfare.v1.SubscribeRequest;
import io.fanfare.v1.SubscribeResponse;
import io.grpc.Context;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.http.MediaType;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.servlet.mvc.method.annotation.SseEmitter;

/**
 * Relays an order's stream as server-sent events. When the gRPC call ends, so does the response.
 * EventSource then reconnects to any instance, and its Last-Event-ID is the resume token.
 */
@RestController
class EventController {
  private static final Logger log = LoggerFactory.getLogger(EventController.class);

  private final Fanfare fanfare;

  EventController(Fanfare fanfare) {
    this.fanfare = fanfare;
  }

  @GetMapping(path = "/orders/{id}/events", produces = MediaType.TEXT_EVENT_STREAM_VALUE)
  SseEmitter events(@PathVariable long id, @RequestHeader(name = "Last-Event-ID", defaultValue = "") String token)
      throws IOException {
    // The relay's token can read every order. Check the user's access to this one here.
    var request = SubscribeRequest.newBuilder().setChannel("orders").setScope(Long.toString(id)).setResumeToken(token);
    var emitter = new SseEmitter(0L); // No timeout.
    emitter.send(SseEmitter.event().reconnectTime(2000));
    var call = Context.current().withCancellation();
    emitter.onCompletion(call::close);
    call.run(() -> fanfare.relay.subscribe(request.build(), new Relay(emitter)));
    return emitter;
  }

  /** Blocks while the browser is slow, which makes gRPC stop reading this call. */
  private record Relay(SseEmitter emitter) implements StreamObserver<SubscribeResponse> {
    @Override
    public void onNext(SubscribeResponse response) {
      try {
        for (Frame frame : response.getFramesList()) {
          emitter.send(frameEvent(frame));
        }
        emitter.send(noticeEvent(response));
      } catch (IOException | IllegalStateException e) {
        log.debug("browser disconnected", e); // Spring completes the emitter, which cancels the call.
      }
    }

    private static SseEmitter.SseEventBuilder frameEvent(Frame frame) {
      var event = SseEmitter.event().data(frame.getPayload().toStringUtf8());
      return frame.getEphemeral() ? event : event.id(frame.getPosition().getEpoch() + "-" + frame.getPosition().getSequence());
    }

    /** Heartbeats are relayed too, because only a write detects a browser that has left. */
    private static SseEmitter.SseEventBuilder noticeEvent(SubscribeResponse response) {
      var event = SseEmitter.event().comment("");
      if (response.hasGap()) {
        event.name("gap").data(response.getGap().getReason().name());
      } else if (response.hasClosed()) {
        event.name("closed").data(response.getClosed().getSealed() ? "sealed" : "closed");
      }
      return response.getResumeToken().isEmpty() ? event : event.id(response.getResumeToken());
    }

    @Override
    public void onError(Throwable error) {
      log.info("event stream ended: {}", error.toString());
      emitter.complete();
    }

    @Override
    public void onCompleted() {
      emitter.complete();
    }
  }
}
