package example;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.Table;
import java.time.Instant;

@Entity
@Table(name = "orders")
class Order {
  @Id private Long id;
  private String state;
  /** Makes every save an update. JPA does not write or lock a row that has not changed. */
  private Instant updatedAt;

  protected Order() {}

  Order(long id, String state) {
    this.id = id;
    this.state = state;
    this.updatedAt = Instant.now();
  }
}
