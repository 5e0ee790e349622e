package io.atomix.cluster.protocol;

/** A stand-in for Zeebe's membership metrics that records nothing. */
final class SwimMembershipProtocolMetrics {
  static void updateMemberIncarnationNumber(final String member, final long incarnation) {}
}
