package io.atomix.cluster.messaging.impl;

import io.camunda.zeebe.util.CloseableSilently;
import io.netty.channel.ChannelFuture;
import io.netty.handler.codec.dns.DnsQuestion;
import io.netty.handler.codec.dns.DnsResponseCode;
import io.netty.resolver.dns.DnsQueryLifecycleObserver;
import java.net.InetSocketAddress;
import java.util.List;

/** A stand-in for Zeebe's messaging metrics that records nothing. */
class MessagingMetrics {
  void countMessage(final String to, final String subject) {}

  void countRequestResponse(final String to, final String subject) {}

  void countSuccessResponse(final String to, final String subject) {}

  void countFailureResponse(final String to, final String subject, final String error) {}

  void observeRequestSize(final String to, final String subject, final int bytes) {}

  void incInFlightRequests(final String to, final String subject) {}

  void decInFlightRequests(final String to, final String subject) {}

  CloseableSilently startRequestTimer(final String subject) {
    return () -> {};
  }
}

final class MessagingMetricsImpl extends MessagingMetrics {}

/** A stand-in for Zeebe's DNS metrics that records nothing. */
final class NettyDnsMetrics implements DnsQueryLifecycleObserver {
  @Override
  public void queryWritten(final InetSocketAddress server, final ChannelFuture future) {}

  @Override
  public void queryCancelled(final int queriesRemaining) {}

  @Override
  public DnsQueryLifecycleObserver queryRedirected(final List<InetSocketAddress> servers) {
    return this;
  }

  @Override
  public DnsQueryLifecycleObserver queryCNAMEd(final DnsQuestion question) {
    return this;
  }

  @Override
  public DnsQueryLifecycleObserver queryNoAnswer(final DnsResponseCode code) {
    return this;
  }

  @Override
  public void queryFailed(final Throwable cause) {}

  @Override
  public void querySucceed() {}
}
