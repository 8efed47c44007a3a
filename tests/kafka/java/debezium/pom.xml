<?xml version="1.0" encoding="UTF-8"?>
<!-- Debezium's PostgreSQL connector, as a plugin of Kafka Connect. scripts/install-test-tools copies the JARs. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>millrace</groupId>
    <artifactId>tests</artifactId>
    <version>0</version>
    <relativePath>../../../pom.xml</relativePath>
  </parent>
  <artifactId>kafka-test-debezium</artifactId>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>io.debezium</groupId>
      <artifactId>debezium-connector-postgres</artifactId>
      <version>3.8.0.Final</version>
    </dependency>
  </dependencies>
</project>
