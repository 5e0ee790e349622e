package io.camunda.zeebe.util;

/** Marks a member that is visible only for tests. */
public @interface VisibleForTesting {}
