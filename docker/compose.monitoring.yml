# Prometheus and Grafana beside the five nodes of compose.yml; these two images are pulled.
# Prometheus needs a user who sees metrics, its token, and the certificate of the cluster's authority.
# Once the nodes run, make them:
#   export COMPOSE_FILE=docker/compose.yml
#   mkdir docker/secrets
#   docker-compose exec -T n1 coterie user create prometheus --role observer
#   docker-compose exec -T n1 coterie token create prometheus > docker/secrets/token
#   docker cp "$(docker-compose ps -q n1):/data/keys/ca.pem" - | tar -xOf - > docker/secrets/ca.pem
# Its container reads the two files as another user, so leave them readable. Then start both:
#   docker-compose -f docker/compose.yml -f docker/compose.monitoring.yml up -d
# Grafana then shows the nodes on http://127.0.0.1:3000 (read-only without a login), Prometheus
# answers queries on http://127.0.0.1:9090, and shows the alerts of alerts.yml under /alerts.
version: "3.8"

services:
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    networks: [ring]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - "./prometheus.yml:/etc/prometheus/prometheus.yml:ro"
      - "./alerts.yml:/etc/prometheus/alerts.yml:ro"
      - "./secrets:/etc/prometheus/secrets:ro"
  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    networks: [ring]
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/coterie.json
    volumes:
      - "./grafana/provisioning/datasources.yml:/etc/grafana/provisioning/datasources/coterie.yml:ro"
      - "./grafana/provisioning/dashboards.yml:/etc/grafana/provisioning/dashboards/coterie.yml:ro"
      - "./grafana/dashboards:/var/lib/grafana/dashboards:ro"
