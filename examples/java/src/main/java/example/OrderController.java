package example;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RestController;

/** Changes an order, and sends a frame in the same transaction. */
@RestController
class OrderController {
  private final OrderRepository orders;
  private final JdbcClient db;

  OrderController(OrderRepository orders, JdbcClient db) {
    this.orders = orders;
    this.db = db;
  }

  @PutMapping("/orders/{id}/state/{state}")
  @Transactional
  public void setState(@PathVariable long id, @PathVariable String state) {
    // The flush locks the row, so concurrent requests send in the order of their changes. With
    // save(), JPA would defer the update until the commit, and the last frame could be stale.
    orders.saveAndFlush(new Order(id, state));
    db.sql("select fanfare.send('orders', ?, ?)").params(Long.toString(id), state).query(row -> {});
  }
}
