# shellcheck shell=sh
# A jar, through a mirror's port. Maven resolves an extension without any plugin, and adds plexus-utils to it before release 3.9.
pom() {
    echo "<project><modelVersion>4.0.0</modelVersion><groupId>$1</groupId><artifactId>$2</artifactId><version>1.1</version>${3:-}</project>"
}

artifact() {
    folder=www/maven2/$(echo "$1" | tr . /)/$2/1.1
    mkdir -p "$folder"
    pom "$1" "$2" > "$folder/$2-1.1.pom"
    python3 -m zipfile -c "$folder/$2-1.1.jar" "$3"
}

publish() {
    touch empty
    artifact lab big payload
    artifact org.codehaus.plexus plexus-utils empty
}

fetch() {
    echo '<settings><mirrors><mirror><id>darter</id><mirrorOf>central</mirrorOf><url>http://127.0.0.1:65010/maven2</url></mirror></mirrors></settings>' > settings.xml
    pom lab app '<build><extensions><extension><groupId>lab</groupId><artifactId>big</artifactId><version>1.1</version></extension></extensions></build>' > pom.xml
    mvn --batch-mode --settings settings.xml -Dmaven.repo.local=repository validate
    python3 -m zipfile -e repository/lab/big/1.1/big-1.1.jar .
}
