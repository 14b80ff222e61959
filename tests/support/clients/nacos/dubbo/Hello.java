public interface Hello {
  int port();
}
