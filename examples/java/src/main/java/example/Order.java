package example;

import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.GenerationType;
import jakarta.persistence.Id;
import jakarta.persistence.Table;
import java.time.Instant;

@Entity
@Table(name = "orders")
class Order {
  @Id
  @GeneratedValue(strategy = GenerationType.IDENTITY)
  private Long id;

  private String state;
  /** Makes every save an update. JPA does not write or lock a row that has not changed. */
  private Instant updatedAt;

  Long getId() {
    return id;
  }

  void setState(String state) {
    this.state = state;
    this.updatedAt = Instant.now();
  }
}
