package example;

import com.google.protobuf.Duration;
import io.fanfare.v1.CompleteTaskRequest;
import io.fanfare.v1.FailTaskRequest;
import io.fanfare.v1.FrameInput;
import io.fanfare.v1.PublishRequest;
import io.fanfare.v1.Task;
import io.fanfare.v1.TaskClaim;
import io.fanfare.v1.WorkRequest;
import io.fanfare.v1.WorkResponse;
import io.fanfare.v1.WorkStart;
import io.grpc.StatusException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.boot.context.event.ApplicationReadyEvent;
import org.springframework.context.event.EventListener;
import org.springframework.stereotype.Component;

/** Runs the tasks that {@link HistoryConsumer} enqueues, one at a time. */
@Component
class EmailWorker {
  private static final Logger log = LoggerFactory.getLogger(EmailWorker.class);

  /** Longer than a task can take: the service config ends a publish after 30 seconds. */
  private static final Duration LEASE = Duration.newBuilder().setSeconds(35).build();

  private final Fanfare fanfare;

  EmailWorker(Fanfare fanfare) {
    this.fanfare = fanfare;
  }

  @EventListener(ApplicationReadyEvent.class)
  void start() {
    fanfare.repeat("email worker", this::work);
  }

  private void work() throws InterruptedException, StatusException, TimeoutException {
    var start = WorkStart.newBuilder().setChannel("orders").setGroup("emails").setLease(LEASE);
    var call = fanfare.tasks.work();
    try {
      // The server sends one task for each credit.
      call.write(WorkRequest.newBuilder().setStart(start).setCredits(1).build());
      for (WorkResponse response; (response = call.read(Fanfare.IDLE_SECONDS, TimeUnit.SECONDS)) != null; ) {
        if (response.hasClaim()) {
          call.write(run(response.getClaim()).setCredits(1).build());
        } else if (response.getResult().hasError()) {
          log.warn("task {} may run again: {}", response.getResult().getTaskId(), response.getResult().getError());
        }
      }
    } finally {
      call.cancel("worker stopped", null);
    }
  }

  /** Runs a task and returns the request that reports its result. */
  private WorkRequest.Builder run(TaskClaim claim) {
    long id = claim.getTask().getId();
    try {
      sendEmail(claim.getTask());
      return WorkRequest.newBuilder()
          .setComplete(CompleteTaskRequest.newBuilder().setTaskId(id).setLeaseToken(claim.getLeaseToken()));
    } catch (Exception e) {
      return WorkRequest.newBuilder()
          .setFail(FailTaskRequest.newBuilder().setTaskId(id).setLeaseToken(claim.getLeaseToken()).setError(e.toString()));
    }
  }

  /**
   * Publishes to the channel "emails", which stands for a mail service. A task can run again after
   * a crash, and the idempotency key makes that harmless.
   */
  private void sendEmail(Task task) throws StatusException {
    var frame = FrameInput.newBuilder()
        .setChannel("emails")
        .setPayload(task.getPayload())
        .setIdempotencyKey("task-" + task.getId());
    fanfare.streams.publish(PublishRequest.newBuilder().setFrame(frame).build());
  }
}
