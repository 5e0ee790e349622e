<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>session</artifactId><version>1</version>
  <properties>
    <maven.compiler.source>17</maven.compiler.source><maven.compiler.target>17</maven.compiler.target><project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <client>zeebe-client-java</client><client.version>8.5.8</client.version>
  </properties>
  <dependencies>
    <dependency><groupId>io.camunda</groupId><artifactId>${client}</artifactId><version>${client.version}</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>2.0.17</version></dependency>
  </dependencies>
  <build><sourceDirectory>.</sourceDirectory></build>
</project>
