import okhttp3.*;

/** Uploads with OkHttp's defaults, which leave Nagle's algorithm on: Upload BYTES URL... It prints the milliseconds of each. */
void main(String[] args) throws Exception {
    var client = new OkHttpClient.Builder()
        .protocols(List.of(Protocol.H2_PRIOR_KNOWLEDGE))
        .readTimeout(Duration.ofMinutes(1)).writeTimeout(Duration.ofMinutes(1)).build();
    var body = new byte[Integer.parseInt(args[0])];
    for (int i = 1; i < args.length; i++) {
        long start = System.nanoTime();
        var request = new Request.Builder().url(args[i]).post(RequestBody.create(body)).build();
        try (var response = client.newCall(request).execute()) {
            var counted = response.body().string();
            if (response.code() != 200 || !counted.equals(args[0])) {
                throw new IllegalStateException(response.code() + " " + counted);
            }
        }
        IO.println((System.nanoTime() - start) / 1_000_000);
    }
    System.exit(0); // OkHttp's threads would go on for a minute
}
