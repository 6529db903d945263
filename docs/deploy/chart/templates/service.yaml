apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {app: {{ .Release.Name }}}
spec:
  clusterIP: None # gives each pod its own DNS name
  publishNotReadyAddresses: true # nodes must find each other before any of them is ready
  selector: {app: {{ .Release.Name }}}
  ports:
    - {name: peers, port: 7001}
    - {name: https, port: 8001}
