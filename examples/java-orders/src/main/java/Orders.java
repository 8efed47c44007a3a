// The service of the guide docs/guides/event-sourcing.md.
//
//   java -jar orders.jar serve ADDRESS       takes orders over HTTP, as the active writer or as a standby
//   java -jar orders.jar project DIRECTORY   keeps the balance of each account in a file

void main(String[] args) throws IOException, InterruptedException {
    switch (args.length == 2 ? args[0] : "") {
        case "serve" -> new OrderWriter().serve(args[1]);
        case "project" -> new Projection(Files.createDirectories(Path.of(args[1]))).run();
        default -> {
            System.err.println("usage: orders serve ADDRESS | orders project DIRECTORY");
            System.exit(1);
        }
    }
}
