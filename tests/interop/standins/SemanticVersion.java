package io.camunda.zeebe.util;

import java.util.Comparator;
import java.util.Optional;
import java.util.stream.Stream;

/** A release version such as 8.5.8. Pre-release and build suffixes are not parsed. */
public record SemanticVersion(
    int major, int minor, int patch, String preRelease, String buildMetadata)
    implements Comparable<SemanticVersion> {
  private static final Comparator<SemanticVersion> ORDER =
      Comparator.comparingInt(SemanticVersion::major)
          .thenComparingInt(SemanticVersion::minor)
          .thenComparingInt(SemanticVersion::patch);

  public static Optional<SemanticVersion> parse(final String text) {
    final int[] numbers = Stream.of(text.split("\\.")).mapToInt(Integer::parseInt).toArray();
    return Optional.of(new SemanticVersion(numbers[0], numbers[1], numbers[2], null, null));
  }

  @Override
  public int compareTo(final SemanticVersion that) {
    return ORDER.compare(this, that);
  }

  @Override
  public String toString() {
    return major + "." + minor + "." + patch;
  }
}
