# SUMO's servers for examples/cluster/traffic.yaml: one for each port that the container gets as an argument.
FROM debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends sumo && rm -rf /var/lib/apt/lists/*
ENV SUMO_HOME=/usr/share/sumo
RUN netgenerate --grid --grid.number 1 --grid.attach-length 150 --tls.set A0 --no-turnarounds -o /junction.net.xml
# A server ends with its client, so each has a loop.
ENTRYPOINT ["sh", "-c", "for port; do while :; do sumo -n /junction.net.xml --no-step-log --remote-port $port || sleep 1; done & done; trap exit TERM; wait", "sh"]
