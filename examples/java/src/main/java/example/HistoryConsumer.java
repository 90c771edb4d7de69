package example;

import io.fanfare.v1.Frame;
import io.fanfare.v1.GapReason;
import io.fanfare.v1.SubscribeRequest;
import io.fanfare.v1.SubscribeResponse;
import io.grpc.StatusException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.springframework.boot.context.event.ApplicationReadyEvent;
import org.springframework.context.event.EventListener;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Records each change of any order once, however many instances run. The method is explained in
 * docs/guides/consumers.md.
 */
@Component
class HistoryConsumer {
  record Checkpoint(String token, long version) {}

  private final Fanfare fanfare;
  private final JdbcClient db;
  private final TransactionTemplate transaction;

  HistoryConsumer(Fanfare fanfare, JdbcClient db, TransactionTemplate transaction) {
    this.fanfare = fanfare;
    this.db = db;
    this.transaction = transaction;
  }

  @EventListener(ApplicationReadyEvent.class)
  void start() {
    fanfare.repeat("history consumer", this::follow);
  }

  /** Applies frames until the call ends or another instance is ahead. */
  private void follow() throws InterruptedException, StatusException, TimeoutException {
    var saved = db.sql("select token, version from consumers where name = 'history'")
        .query(Checkpoint.class)
        .single();
    var call = fanfare.streams.subscribe(SubscribeRequest.newBuilder()
        .setChannel("fanfare.feed")
        .setScope("orders")
        .setResumeToken(saved.token())
        .build());
    try {
      for (SubscribeResponse response; (response = call.read(Fanfare.IDLE_SECONDS, TimeUnit.SECONDS)) != null; ) {
        if (response.hasClosed()) {
          throw new IllegalStateException("the feed was disabled");
        }
        String token = response.getResumeToken();
        if (isDurableGap(response) || !token.isEmpty() && !token.equals(saved.token())) {
          if (!advance(saved, response)) {
            return;
          }
          saved = new Checkpoint(token, saved.version() + 1);
        }
      }
    } finally {
      call.cancel("consumer stopped", null);
    }
  }

  /** Saves a response's token with its effects. Returns false if another instance is ahead. */
  private boolean advance(Checkpoint saved, SubscribeResponse response) {
    return transaction.execute(status -> {
      // Unlocks the row if this instance freezes or loses its network.
      db.sql("set local idle_in_transaction_session_timeout = '10s'").update();
      int updated = db.sql("update consumers set token = ?, version = version + 1 where name = 'history' and version = ?")
          .params(response.getResumeToken(), saved.version())
          .update();
      if (updated == 0) {
        return false;
      }
      if (isDurableGap(response)) {
        throw new IllegalStateException("frames are missing from the history: " + response.getGap().getReason());
      }
      response.getFramesList().forEach(this::apply);
      return true;
    });
  }

  private void apply(Frame frame) {
    if (frame.getEphemeral() || frame.getEventType().startsWith("fanfare.")) {
      return; // The feed marks closed and sealed streams.
    }
    String orderId = frame.getHeadersOrThrow("fanfare.scope");
    String state = frame.getPayload().toStringUtf8();
    db.sql("insert into order_history (order_id, state) values (?, ?)").params(orderId, state).update();
    if (state.equals("shipped")) {
      // A rollback cannot undo an email, so a task sends it after the commit.
      db.sql("select fanfare.enqueue('orders', 'emails', ?)").param(orderId).query(row -> {});
    }
  }

  private static boolean isDurableGap(SubscribeResponse response) {
    return response.hasGap() && response.getGap().getReason() != GapReason.GAP_REASON_EPHEMERAL_MAYBE_MISSED;
  }
}
