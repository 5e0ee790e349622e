package io.camunda.zeebe.util;

import java.nio.charset.StandardCharsets;

/** Converts between strings and UTF-8 bytes. */
public final class StringUtil {
  private StringUtil() {}

  public static byte[] getBytes(final String text) {
    return text.getBytes(StandardCharsets.UTF_8);
  }

  public static String fromBytes(final byte[] bytes) {
    return new String(bytes, StandardCharsets.UTF_8);
  }
}
