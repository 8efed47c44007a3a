import com.google.protobuf.ByteString;

/**
 * The decision on one order. Its record has a body such as "accepted order-7 -30".
 *
 * @param amount a deposit if it is positive, and a purchase if it is negative
 */
record Event(String outcome, String orderId, long amount) {
    /** Uses no clock and no random number, so every writer makes the same record from the same balance. */
    static Event decide(long balance, String orderId, long amount) {
        return new Event(balance + amount < 0 ? "declined" : "accepted", orderId, amount);
    }

    static Event parse(ByteString body) {
        String[] words = body.toStringUtf8().split(" ");
        return new Event(words[0], words[1], Long.parseLong(words[2]));
    }

    ByteString body() {
        return ByteString.copyFromUtf8(outcome + " " + orderId + " " + amount);
    }

    /** Returns the event's effect on the balance. */
    long change() {
        return outcome.equals("accepted") ? amount : 0;
    }
}
