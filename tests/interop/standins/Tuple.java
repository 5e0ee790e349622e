package io.camunda.zeebe.util.collection;

/** A pair with value equality. */
public record Tuple<L, R>(L left, R right) {}
