package io.camunda.zeebe.util;

/** The default version for {@code AtomixClusterBuilder}. The tests pass their own instead. */
public final class VersionUtil {
  private VersionUtil() {}

  public static String getVersion() {
    return "0.0.0";
  }
}
