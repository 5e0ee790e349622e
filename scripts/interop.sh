#!/usr/bin/env bash
# Builds the Java peers of tests/interop into the directory given. Without a JDK or Maven it writes
# the reason to the file "missing" there, and the peers' tests are skipped. Any other failure is fatal.
# The file "licences.md" lists the peers' dependencies with their licences.
set -u

mkdir -p "$1"
out=$(cd "$1" && pwd)
python=${PYTHON:-python3}
source=$(cd "$(dirname "$0")/../tests/interop" && pwd)
java_release_min=21
fetch_seconds_max=300

rm -f "$out/missing" "$out/java"

give_up() {
    printf '%s\n' "$1" >"$out/missing"
    printf 'interop tests will be skipped: %s\n' "$1" >&2
    exit 0
}

release_of() {
    "$1/bin/javac" -version 2>/dev/null | sed -n 's/^javac \([0-9]*\).*/\1/p'
}

find_jdk() {
    local home release
    for home in "${JAVA_HOME:-}" /usr/lib/jvm/* /opt/*jdk* "${HOME:-}"/.sdkman/candidates/java/*; do
        [ -x "$home/bin/javac" ] && [ -x "$home/bin/java" ] || continue
        release=$(release_of "$home")
        [ -n "$release" ] && [ "$release" -ge "$java_release_min" ] && printf '%s' "$home" && return
    done
}

if [ -x "${JAVA_HOME:-}/bin/javac" ] && [ -z "$(release_of "${JAVA_HOME:-}")" ]; then
    echo "${JAVA_HOME:-}/bin/javac does not run: repair it, or point JAVA_HOME at another JDK" >&2
    exit 1
fi
jdk=$(find_jdk)
[ -n "$jdk" ] || give_up "no JDK $java_release_min or newer in JAVA_HOME or below /usr/lib/jvm and /opt"
command -v mvn >/dev/null 2>&1 || give_up "no mvn, which fetches the jars of the real Zeebe"

newer=$(find "$source" -newer "$out/.jars" \( -name pom.xml -o -name '*.py' \) 2>/dev/null)
if [ ! -f "$out/.jars" ] || [ -n "$newer" ]; then
    rm -rf "$out"/{jars,sources,classes,licences.md,.jars,.classes}
    # licences.py copies the files with an open-source licence out of this folder; the rest is deleted.
    trap 'rm -rf "$out/maven"' EXIT
    timeout "$fetch_seconds_max" mvn --quiet --batch-mode --file "$source/pom.xml" \
        "-Dmaven.repo.local=$out/maven/repository" dependency:copy-dependencies \
        -DincludeScope=runtime "-DoutputDirectory=$out/maven/jars" >"$out/fetch.log" 2>&1 ||
        { cat "$out/fetch.log" >&2; echo "Maven could not fetch Zeebe's sources" >&2; exit 1; }
    "$python" "$source/licences.py" "$out" || exit 1
    touch "$out/.jars"
fi

newer=$(find "$source" "$out/.jars" -newer "$out/.classes" \( -name '*.java' -o -name .jars \) 2>/dev/null)
if [ ! -f "$out/.classes" ] || [ -n "$newer" ]; then
    sourcepath=$(printf '%s:' "$out"/sources/*)
    "$jdk/bin/javac" -nowarn -proc:none -cp "$out/jars/*" -sourcepath "$sourcepath" \
        -d "$out/classes" "$source"/*.java "$source"/standins/*.java \
        >"$out/compile.log" 2>&1 || { cat "$out/compile.log" >&2; exit 1; }
    touch "$out/.classes"
fi
printf '%s\n' "$jdk/bin/java" >"$out/java"
