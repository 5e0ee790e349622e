package io.camunda.zeebe.util.error;

import org.slf4j.Logger;

/** A stand-in for Zeebe's handler that only logs a task's fatal error. */
public record FatalErrorHandler(Logger logger) {
  public static FatalErrorHandler withLogger(final Logger logger) {
    return new FatalErrorHandler(logger);
  }

  public void handleError(final Throwable error) {
    logger.error("A task failed", error);
  }
}
