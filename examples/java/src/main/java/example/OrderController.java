package example;

import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;

/** Creates or changes an order, and sends a frame in the same transaction. */
@RestController
class OrderController {
  private final OrderRepository orders;
  private final JdbcClient db;

  OrderController(OrderRepository orders, JdbcClient db) {
    this.orders = orders;
    this.db = db;
  }

  /** Creates an order and returns its ID. */
  @PostMapping("/orders")
  @Transactional
  public long create() {
    var order = new Order();
    saveAndSend(order, "created");
    return order.getId();
  }

  @PutMapping("/orders/{id}/state/{state}")
  @Transactional
  public void setState(@PathVariable long id, @PathVariable String state) {
    saveAndSend(orders.findById(id).orElseThrow(() -> new ResponseStatusException(HttpStatus.NOT_FOUND)), state);
  }

  private void saveAndSend(Order order, String state) {
    order.setState(state);
    // The flush locks the row, so concurrent requests send in the order of their changes. With
    // save(), JPA would defer the update until the commit, and the last frame could be stale.
    orders.saveAndFlush(order);
    db.sql("select fanfare.send('orders', ?, ?)").params(order.getId().toString(), state).query(row -> {});
  }
}
